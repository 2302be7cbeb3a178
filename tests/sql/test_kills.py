"""Kills web processes, relays, workers, a leader and PostgreSQL in a random order."""

import random
import subprocess
import sys
import time
from pathlib import Path

import psycopg
import pytest

from quorumlog.sql import create_tables, status
from tests.harness.cluster import Cluster
from tests.harness.forking import ForkedProcess
from tests.harness.waiting import until
from tests.sql.helpers import records

COMMANDS = {
    "web": "services.py",
    "relay": "outbox relay shop --connect services:connect --batch-size 5",
    "worker": "work billing --handler services:book",
}
FAULTS = ("web", "web", "relay", "relay", "worker", "worker before its ack", "leader", "database")


class Services:
    """Two processes of each kind."""

    def __init__(self):
        self.processes = {(role, number): self._start(role) for role in COMMANDS for number in range(2)}

    def _start(self, role):
        if role == "web":
            return subprocess.Popen([sys.executable, COMMANDS[role]])
        return ForkedProcess("quorumlog", COMMANDS[role].split(), sys.__stderr__, sys.__stderr__)

    def restart_killed(self):
        for key, process in self.processes.items():
            if process.poll() is not None:
                assert process.returncode == -9, f"{key} has ended by itself"
                self.processes[key] = self._start(key[0])

    def end(self, *roles):
        for key in [key for key in self.processes if key[0] in roles]:
            self.processes[key].kill()
            self.processes.pop(key).wait()


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(5))
def test_each_committed_order_is_booked_once_and_only_with_the_inbox(seed, postgres, tmp_path, monkeypatch, request):
    rng, url, crash_request = random.Random(seed), postgres.new_database(), tmp_path / "crash"
    with psycopg.connect(url) as db:
        create_tables(db)
        db.execute("create table orders (id serial); create table ledger (id int)")
        db.execute("create table ledger_without_inbox (id int)")

    def ids(table):
        with psycopg.connect(url) as db:
            return [one for (one,) in db.execute(f"select id from {table} order by id")]

    def wait(condition, what):
        until(lambda: services.restart_killed() or condition(), what, 0.5, seconds=120)

    def wait_for_a_new_booking():
        newest = max(ids("orders"), default=0)
        wait(lambda: max(ids("ledger"), default=0) > newest, "a new order is booked")

    def drained():
        with psycopg.connect(url) as db:
            waiting, queue = status(db).ready, client.queues.describe("billing")
        return not (waiting or queue.ready or queue.leased or queue.delayed)

    with Cluster(bare=True) as cluster, cluster.connect() as client:
        client.topics.create("orders", partitions=2)
        client.queues.create("billing", topic="orders", max_attempts=None, backoff=0.5)
        monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", cluster.bootstrap)
        monkeypatch.setenv("DATABASE_URL", url)
        monkeypatch.setenv("CRASH_REQUEST", str(crash_request))
        monkeypatch.chdir(Path(__file__).parent)
        services, relays = Services(), [0, 1]
        request.addfinalizer(lambda: services.end(*COMMANDS))
        for fault in rng.sample(FAULTS, len(FAULTS)):
            wait_for_a_new_booking()
            time.sleep(rng.uniform(0, 0.3))
            if fault == "leader":
                cluster.restart(cluster.kill_leader(rng.choice(["orders", "shop.outbox"])))
            elif fault == "database":
                postgres.kill()
                postgres.start()
            elif fault == "worker before its ack":
                crash_request.touch()
                wait(lambda: not crash_request.exists(), "a worker crashes")
            else:
                services.processes[fault, relays.pop() if fault == "relay" else rng.randrange(2)].kill()
        wait_for_a_new_booking()
        services.end("web")
        wait(lambda: drained() and set(ids("ledger")) >= set(ids("orders")), "all orders are booked")
        services.end(*COMMANDS)
        sent = [(record.key, int(record.value)) for record in records(client, "orders")]

    assert ids("ledger") == ids("orders") == sorted(order for _, order in sent)
    assert sorted(sent, key=lambda pair: pair[0]) == sorted(sent), "each customer's orders are in sequence"
    assert len(ids("ledger_without_inbox")) > len(ids("orders"))
