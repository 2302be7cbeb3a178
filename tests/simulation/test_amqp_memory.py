"""Short of memory or of room, queues slow down: nothing is dropped, and no message waits at a busy consumer."""

import pytest

from quorumlog.chaos.sim.clients.amqp.client import publish_frames
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.broker.consuming import subscription
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_properties
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp import (
    LARGE,
    NUMBERS,
    POOL_BYTES,
    BusyClient,
    drain,
    limit_transient,
    with_queue,
    with_small_pools,
)
from tests.simulation.scenes import leader

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def with_transient(**arguments):
    """The exclusive queue `mine`, on a node with 1 MB for such queues."""
    world, writer, reader = with_queue()
    transient = limit_transient(reader.broker, 1_000_000)
    reader.declare("mine", exclusive=True, arguments=arguments)
    return world, writer, reader, transient


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("on_leader", [True, False])
def test_busy_consumers_take_at_most_half_of_the_pool_and_other_queues_go_on(on_leader):
    world, writer, other = with_small_pools()
    node = leader(world) if on_leader else other.node
    workers, quick = [BusyClient(world, node).open() for _ in range(16)], AmqpClient(world, node).open()
    for worker in workers:
        worker.send(Method.BASIC_CONSUME, "t", b"", False, False, False, False, b"")
    world.run(2)
    assert POOL_BYTES / 4 < sum(len(worker.deliveries) for worker in workers) * 100_000 <= POOL_BYTES / 2
    quick.declare("small")
    quick.consume("small")
    writer.publish(b"x", key=b"small")
    assert quick.bodies(1) == [b"x"]
    writer.publish(*LARGE[:3], key=b"small")
    assert drain(world, [quick], 4)[1:] == LARGE[:3]
    for worker in workers:
        worker.busy, worker.writable = False, True
        worker.connection.on_writable()
    assert sorted(drain(world, workers, len(LARGE))) == sorted(LARGE)
    world.run(0.2)
    assert (node.broker.parts.queues.memory.share, node.api.pool.undelivered_bytes) == (0, 0)


def test_subscribers_that_fill_the_pool_with_unread_messages_are_reported_if_the_disk_has_no_room():
    def is_reported():
        world.run(0.5)
        return "DELIVERIES_UNREAD" in {one.code for one in writer.broker.parts.findings.look()}

    world, writer, _ = with_small_pools()
    limit_transient(writer.broker, 8 << 20)
    for name in "abcde":
        (hung := BusyClient(world, writer.node)).open().declare(name, exclusive=True)
        hung.consume(name)
        writer.publish(bytes(500_000), key=name.encode())
    assert is_reported()
    hung.close()
    assert not is_reported()


def test_native_workers_wait_for_memory_that_others_free():
    world, *_ = with_small_pools()
    node, streams = leader(world), {}
    for worker_id in range(1, 13):
        context = RequestContext("grpc", reservation=node.api.pool.open(str(worker_id)))
        stream = QueuesApi(node.api).work(context, (responses := []).append)
        stream.on_request(pb.WorkRequest(open={"source": {"queue": "t"}, "worker_id": worker_id}, credit=1))
        streams[stream] = responses

    def served():
        world.run(0.5)
        return [stream for stream, responses in streams.items() if responses[-1].HasField("deliveries")]

    first = served()
    assert len(first) == 7
    first[0].close()
    first[1].on_written(streams[first[1]][-1])
    assert len(served()) == 9


@pytest.mark.sweep(quick=0)
def test_basic_get_waits_for_memory_and_is_never_told_that_the_queue_is_empty():
    world, *_ = with_small_pools()
    getters = [BusyClient(world, leader(world)).open() for _ in range(32)]
    for getter in getters:
        getter.send(Method.BASIC_GET, "t", False)
    world.run(1)
    served = [getter for getter in getters if getter.deliveries]
    assert POOL_BYTES / 2 < len(served) * 100_000 < POOL_BYTES * 3 / 4
    served[0].close()
    world.run(0.5)
    assert sum(len(getter.deliveries) for getter in getters) == len(served) + 1
    for getter in getters:
        getter.bodies(1)
    for getter in getters:
        getter.close()
    world.run(0.5)
    assert leader(world).broker.parts.queues.memory.share == 0


def test_receive_calls_take_memory_until_they_end():
    world, *_ = with_small_pools()
    node, responses = leader(world), []
    contexts = [RequestContext("grpc", reservation=node.api.pool.open(str(number))) for number in range(12)]
    for context in contexts:
        QueuesApi(node.api).receive(context, pb.ReceiveRequest(source={"queue": "t"}), responses.append)
    for count in 10, 12:
        world.run(0.5)
        assert [len(one.deliveries.records) for one in responses] == [1] * count
        for context in contexts[:count]:
            context.reservation.close()
    assert (node.broker.parts.queues.memory.share, node.api.pool.undelivered_bytes) == (0, 0)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("name", ["mine", "shared"])
def test_a_consumer_can_publish_to_its_full_transient_queue_before_each_ack(name):
    world, writer, reader, _ = with_transient()
    reader.call(Method.QUEUE_DECLARE, "shared", False, False, False, True, False, b"")
    reader.call(Method.CONFIRM_SELECT, False)
    writer.publish(*LARGE[:10], key=name.encode())
    world.run(0.5)
    reader.consume(name, prefetch=1)
    for tag in range(1, 21):
        reader.publish(reader.bodies(tag)[-1], key=name.encode())
        world.run_until(lambda tag=tag: tag in reader.confirmed, 5, "no confirm")
        reader.send(Method.BASIC_ACK, tag, False)
    assert reader.bodies(20)[:20] == LARGE[:10] * 2


def test_a_full_transient_target_holds_up_no_dead_letter_for_another():
    world, writer, reader, _ = with_transient()
    writer.declare("source", arguments={"x-dead-letter-exchange": "amq.fanout", "x-message-ttl": 0})
    for name in "mine", "t":
        reader.call(Method.QUEUE_BIND, name, "amq.fanout", b"", False, b"")
    writer.consume()
    writer.publish(*LARGE[:30], key=b"source")
    assert writer.bodies(30) == LARGE[:30]
    reader.consume("mine")
    assert sorted(drain(world, [reader], 30)) == sorted(LARGE[:30])
    assert len(writer.deliveries) == 30


@pytest.mark.main_path
def test_a_full_transient_queue_blocks_only_its_publisher_and_loses_nothing():
    world, writer, reader, transient = with_transient()
    writer.publish(*LARGE, key=b"mine")
    assert (writer.next().name, writer.reading) == ("Connection.Blocked", False)
    assert transient.size_bytes < 1_600_000
    reader.declare("other", exclusive=True)
    reader.publish(b"x", key=b"other")
    assert reader.declare("other", exclusive=True).message_count == 1
    reader.consume("mine", prefetch=5)
    assert (drain(world, [reader], len(LARGE)), writer.next().name) == (LARGE, "Connection.Unblocked")


def test_publishers_that_leave_cannot_overdraw_for_ever_and_a_blocked_owner_frees_its_queue():
    world, writer, reader, transient = with_transient()
    reader.publish(*LARGE[:15], key=b"mine")
    reader.send(Method.BASIC_GET, "mine", False)
    for _ in range(2):
        (hasty := AmqpClient(world, writer.node).open()).publish(*LARGE[:4], key=b"mine")
        hasty.close()
    world.run(0.5)
    writer.publish(b"x", key=b"mine")
    assert writer.next().name == "Connection.Close"
    reader.close()
    world.run_until(lambda: not (transient.size_bytes or reader.account.held_bytes), 5, "memory is not freed")


def test_settled_and_purged_messages_are_freed_behind_held_and_waiting_ones():
    world, writer, reader, transient = with_transient(**{"x-max-priority": 5})
    writer.publish(b"held", b"waiting", key=b"mine")
    world.run(0.2)
    reader.send(Method.BASIC_GET, "mine", False)
    reader.bodies(1)
    for count, body in enumerate(LARGE[:12], 2):
        reader.publish(body, key=b"mine", properties=encode_properties({"priority": b"\5"}))
        reader.send(Method.BASIC_GET, "mine", True)
        assert reader.bodies(count)[-1] == body
    reader.publish(*LARGE[:3], key=b"mine")
    assert reader.call(Method.QUEUE_PURGE, "mine", False).message_count == 4
    assert 0 < transient.size_bytes < 2000


@pytest.mark.sweep(quick=0)
def test_full_transient_queues_that_dead_letter_to_each_other_keep_moving():
    _, writer, reader, _ = with_transient(**{"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "retry"})
    back = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "mine", "x-message-ttl": 50}
    reader.declare("retry", exclusive=True, arguments=back)
    writer.publish(*LARGE[:8], key=b"mine")
    reader.consume("mine")
    for rounds in 1, 2, 3, 4:
        assert sorted(reader.bodies(8 * rounds)[-8:]) == LARGE[:8]
        reader.send(Method.BASIC_NACK, 0, True, False)


def with_shared_limit():
    world, other, busy = with_queue()
    busy.declare("near", exclusive=True)
    busy.call(Method.BASIC_QOS, 0, 1, True)
    for name in "near", "t":
        busy.consume(name)
    busy.publish(*[b"near"] * 10, key=b"near")
    busy.bodies(1)
    other.publish(*NUMBERS[:3])
    return world, other, busy


def test_a_job_does_not_wait_behind_a_channel_wide_limit_while_another_consumer_is_idle():
    world, idle, busy = with_shared_limit()
    world.run(0.1)
    idle.consume()
    assert (sorted(idle.bodies(3)), busy.bodies(0)) == (NUMBERS[:3], [b"near"])
    assert not any(redelivered for _, redelivered, _ in idle.deliveries)


@pytest.mark.sweep(quick=0)
def test_slow_jobs_of_queues_that_share_a_limit_take_turns_in_order():
    world, _, busy = with_shared_limit()
    for count in range(1, 7):
        world.run(0.5)
        assert len(busy.deliveries) == count
        busy.send(Method.BASIC_ACK, 0, True)
    assert busy.bodies(6)[1::2] == NUMBERS[:3]


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("overflow", ["reject-publish", "drop-head"])
def test_a_burst_of_several_batches_does_not_overflow_while_a_consumer_has_room(overflow, monkeypatch):
    monkeypatch.setattr(subscription, "CREDIT_MAX", 100)
    world, writer, reader = with_queue(arguments={"x-max-length": 10, "x-overflow": overflow})
    reader.consume()
    writers = writer, AmqpClient(world, leader(world)).open()
    world.run(0.5)
    for one in writers:
        one.connection.on_data(b"".join(publish_frames(b"x")) * 1500)
    world.run(2)
    assert len(reader.bodies(3000)) == 3000
    reader.writable = False
    for bodies in [b"x"], NUMBERS:
        writer.publish(*bodies)
        world.run(1)
    assert writer.declare(passive=True).message_count == 10
