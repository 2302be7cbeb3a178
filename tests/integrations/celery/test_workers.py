"""Workers of each pool, while nodes die.

The task `note(file, text, seconds)` of shop.py adds a line to the file, sleeps, and returns the text.
"""

import os
import signal
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from amqp import AccessRefused
from celery import chord
from celery.exceptions import Retry

from quorumlog.proto.names import stored_name
from tests.harness.cluster import Cluster
from tests.harness.waiting import WAIT, until
from tests.integrations.celery.helpers import lines
from tests.integrations.celery.shop import WORKER, create_app

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(400)]

POOLS = ["gevent", "threads", "prefork", "solo"]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(settings={"amqp_consumer_timeout_seconds": 1}) as started:
        yield started


@pytest.mark.sweep(quick=0)
def test_each_pool_holds_tasks_for_long_and_goes_on_after_its_nodes_death(cluster, new_app, start, tmp_path):
    app = new_app()
    note = app.tasks["note"]
    workers = [start(app, f"{WORKER} -P {pool} -Q {pool} -n {pool}", broker_heartbeat=4) for pool in POOLS]
    for ready in [app.tasks["add"].apply_async((1, 1), queue=pool) for pool in POOLS]:
        ready.get(4 * WAIT)
    # These stay unacknowledged for longer than the consumer timeout. The solo pool's task outlasts heartbeats too.
    held = [note.apply_async(("held", f"{pool}-later"), queue=pool, countdown=3) for pool in POOLS]
    held += [note.apply_async(("held", f"{pool}-long", 10 if pool == "solo" else 3), queue=pool) for pool in POOLS]
    runs = [one.get(WAIT) for one in held]

    busy = [note.apply_async((pool, n, 0.125), queue=pool) for n in range(10) for pool in POOLS]
    assert sorted(lines(tmp_path / "held")) == sorted(runs)  # each has run once
    cluster.kill(1)
    try:
        busy += [note.apply_async((pool, "after"), queue=pool) for pool in POOLS]
        for one in busy:
            one.get(2 * WAIT)
    finally:
        cluster.restart(1)
    assert [worker.poll() for worker in workers] == [None] * len(POOLS)


def test_a_nodes_death_repeats_no_body_on_a_worker_of_another_node(cluster, new_app, name, start, tmp_path):
    app = new_app(f"amqp://{cluster.amqp_addresses[0]}/{name}")
    start(app, f"{WORKER} -P threads -c 4")
    app.tasks["add"].delay(1, 1).get(4 * WAIT)
    # The worker is connected to node 1. Node 2, which will die, gets to lead the result topic and the queue.
    for topic in name, stored_name(name, "celery"):
        cluster.move_leader(topic, partition=0, node_id=2)
    header = [app.tasks["note"].si("members", n, 0.05) for n in range(3)]
    results = [chord(header, app.tasks["note"].si("bodies", n)).delay() for n in range(20)]
    cluster.restart(2)  # not `kill_leader`: on a busy machine, the worker's node may lead by now
    assert [one.get(2 * WAIT) for one in results] == list(range(20))
    assert set(Counter(lines(tmp_path / "bodies")).values()) == {1}


def test_retry_waits_through_an_outage_in_a_process_that_has_not_yet_published(cluster, new_app, name, caplog):
    def retry():
        task.push_request(
            id="a", args=[1, 1], kwargs={}, called_directly=False, delivery_info={"routing_key": "celery"}
        )
        return task.retry(countdown=0, throw=False)

    app = new_app(f"amqp://{cluster.amqp_addresses[2]}/{name}", broker_connection_timeout=0.1)  # only node 3
    task = app.tasks["add"]
    cluster.kill(3)
    with ThreadPoolExecutor() as threads:
        try:
            retrying = threads.submit(retry)
            until(lambda: retrying.done() or caplog.text.count("still trying") > 2, "failed attempts")
        finally:
            cluster.restart(3)
        assert isinstance(retrying.result(), Retry)
    with app.connection_for_read() as connection:
        assert connection.SimpleQueue(app.amqp.queues["celery"]).get(timeout=WAIT).headers["retries"] == 1


@pytest.mark.parametrize("task", ["add", "ignored"])
def test_the_task_that_loads_the_backend_is_stored_when_delay_returns(cluster, new_app, name, client, task):
    with create_app(f"amqp://{cluster.amqp_addresses[0]}/{name}", f"quorumlog://{cluster.bootstrap}/{name}") as app:
        for count in 1, 2:
            app.tasks[task].delay(*[1, 1][: 2 if task == "add" else 1])
            assert sum(client.offsets(stored_name(name, "celery"), at="latest").values()) == count


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_a_worker_without_the_command_line_gets_the_safe_settings(new_app, start, tmp_path, pool):
    app = new_app()
    (tmp_path / "own_worker.py").write_text(f"import shop; shop.app.Worker(pool_cls={pool!r}, concurrency=1).start()")
    result = app.tasks["note"].delay("runs", "once", 3)  # longer than the consumer timeout
    first = start(app, "own_worker")
    until(lambda: lines(tmp_path / "runs"), seconds=4 * WAIT)
    os.killpg(first.pid, signal.SIGKILL)
    start(app, "own_worker")
    assert (result.get(4 * WAIT), lines(tmp_path / "runs")) == ("once", ["once", "once"])


def test_a_refused_login_is_not_waited_out(new_app):
    with Cluster(1) as secured, secured.connect() as admin:
        admin.users.create("admin", "secret")
        admin.acls.enable(admin="admin")
        with pytest.raises(AccessRefused):
            new_app(f"amqp://admin:wrong@{secured.amqp_addresses[0]}").tasks["add"].delay(1, 1)
