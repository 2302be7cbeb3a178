"""Kills web processes, the relay, Celery workers and a leader while orders come in. Half are chords."""

import random

import pytest

from dev.bench.compare.processes import end
from quorumlog.proto.names import stored_name
from quorumlog.sql import status
from tests.harness.cluster import Cluster
from tests.harness.waiting import until
from tests.integrations.celery.shop import WORKER

pytestmark = pytest.mark.processes


@pytest.fixture
def cluster():
    with Cluster() as started:
        yield started


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("seed", range(4))
def test_each_committed_order_is_booked_once_and_has_its_result(seed, cluster, name, new_app, db, start, tmp_path):
    def ids(table):
        return [one for (one,) in db.execute(f"select id from {table} order by id")]

    def wait_for_a_new_booking():
        newest = max(ids("orders"), default=0)
        until(lambda: max(ids("ledger"), default=0) > newest, "a new booking", seconds=120)

    db.execute("create table orders (id integer primary key, task)")  # reuses the id of an order that was rolled back
    db.execute("create table ledger (id)")
    db.execute("create table attempts (id)")
    db.execute("create table closings (id)")
    app, crash = new_app(), tmp_path / "crash"
    app.tasks["add"].delay(0, 0)  # declares the queue
    relay = f"quorumlog outbox relay shop --connect shop:connect -b {cluster.bootstrap}"
    commands = {"web": "shop", "worker": WORKER, "relay": relay}
    processes = {role: start(app, command) for role, command in commands.items()}
    faults = ["web", "web", "worker", "relay", "pool process", "leader"]
    for fault in random.Random(seed).sample(faults, len(faults)):
        wait_for_a_new_booking()
        if fault == "leader":
            until(lambda: app.AsyncResult(db.execute("select task from orders").fetchone()[0]).ready(), "a result")
            cluster.restart(cluster.kill_leader(stored_name(name, "celery") if seed % 2 else name))
        elif fault == "pool process":
            crash.touch()
            until(lambda: not crash.exists(), "a crash between the booking and its result")
        else:
            assert processes[fault].poll() is None
            end(processes[fault])
            processes[fault] = start(app, commands[fault])
    wait_for_a_new_booking()
    end(processes["web"])

    for order, task in db.execute("select id, task from orders").fetchall():
        assert app.AsyncResult(task).get(120) == order
    until(lambda: not status(db).ready, "an empty outbox")
    assert ids("ledger") == ids("orders")
    assert len(ids("attempts")) > len(ids("orders"))
    assert set(ids("closings")) == {order for order in ids("orders") if order % 2}
