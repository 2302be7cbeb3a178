"""Transfers and orderly stops of real nodes, under a consumer with a backlog."""

import contextlib

import pytest
from pika.exceptions import AMQPError

from tests.node.listeners.amqp.site import counts, exactly, listen, numbers, pump, send

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.sweep(quick=0)
def test_only_jobs_that_a_consumer_held_are_marked_and_none_loses_its_only_attempt(site, cluster):
    def work_until(count):
        pump(worker, lambda: len(got) >= count, "more jobs")
        worker.basic_ack(count, multiple=True)

    worker, leaving = site.channel(confirm=False), site.channel()  # on nodes 1 and 2
    queue = site.queue(worker, {"x-queue-type": "quorum", "x-delivery-limit": 0})
    send(worker, queue, *numbers(1010))
    counts(worker, queue, 1010)
    leaving.basic_qos(prefetch_count=10)
    held = exactly(leaving, listen(leaving, queue), 10)
    worker.basic_qos(prefetch_count=250)
    got = listen(worker, queue)
    for count, node_id in (250, 3), (500, 2):
        work_until(count)
        cluster.move_leader(queue, 0, node_id)
    assert cluster.node(2).stop() == 0
    with contextlib.suppress(AMQPError):
        leaving.connection.close()
    for count in 750, 1000, 1010:
        work_until(count)
    assert sorted((body, how.redelivered) for how, _, body in got) == sorted(
        (one, one in held) for one in numbers(1010)
    )
