"""A bad job harms only itself, also with AMQP workers and across changes of leader."""

import pytest

from quorumlog.node.listeners.amqp.codec import Method
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers import queues as native
from tests.simulation.helpers.amqp import with_queue
from tests.simulation.scenes import founded, leader

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

JOBS = [b"bad", b"a", b"b", b"c"]


def after_two_crashes():
    world, writer, _ = with_queue(arguments={"x-queue-type": "quorum", "x-delivery-limit": 2})
    writer.publish(*JOBS)
    for _ in range(2):
        assert crash(world, writer.node) == JOBS
    return world, writer


def crash(world, node):
    (worker := AmqpClient(world, node).open()).consume(prefetch=10)
    worker.bodies(1)
    world.run(0.3)
    worker.close()
    world.run(0.3)
    return worker.bodies(0)


@pytest.mark.main_path
def test_messages_that_an_amqp_worker_had_only_prefetched_outlive_the_one_that_crashes_it():
    world, client = after_two_crashes()
    leader(world).crash()
    assert crash(world, client.node) == [b"bad"]
    client.consume(prefetch=10)
    for tag in 1, 2, 3:
        assert client.bodies(tag) == JOBS[1 : tag + 1]
        client.send(Method.BASIC_ACK, tag, False)


@pytest.mark.sweep(quick=0)
def test_a_consumer_that_acks_in_batches_still_gets_all_suspects():
    _, client = after_two_crashes()
    client.consume()
    assert client.bodies(4) == JOBS


@pytest.mark.sweep(quick=0)
def test_a_new_leader_grants_no_second_free_interruption():
    world = native.with_queue(founded())
    native.send(world, b"job")
    worker = native.Worker(world, 1)
    worker.session.cooperative = True
    native.work(world, worker)
    for first in True, False:
        with pytest.raises(SystemExit), worker.jobs[-1]:
            raise SystemExit
        native.work(world, worker)
        if first:
            leader(world).crash()
        native.work(world, worker, seconds=5)
    assert [job.attempt for job in worker.jobs] == [1, 1, 2]
