"""How a `Consume` stream ends: by draining, by silence, or by a crash.

A suspect is a message that a broken stream held, so it may be what crashed the client.
"""

import pytest

from quorumlog.chaos.sim.checks.listeners import connection_state
from quorumlog.proto import client_pb2 as pb
from tests.simulation.consumers import QUEUE, Reader, change_queue, describe, numbered, store, with_topic
from tests.simulation.scenes import leader, others

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def alter(world, **policy):
    change_queue(world, pb.AlterQueueRequest(name=QUEUE, policy=pb.QueuePolicy(**policy), fields=policy))


class Writer(Reader):
    """Appends the key and value of each message that it handles to `written`. Like grpc-go, it handles its buffer even
    after the stream has ended.
    """

    def __init__(self, world, node, written, **options):
        self._written = written
        super().__init__(world, node, **options)

    def handle(self, delivery):
        self._written.append((delivery.message.key, delivery.message.value))
        if self.node.broker is not None:
            super().handle(delivery)


@pytest.mark.sweep(quick=1)
@pytest.mark.main_path
@pytest.mark.parametrize("lists", [False, True])
def test_a_rolling_restart_repeats_nothing_and_keeps_the_order_of_each_key(lists):
    world = with_topic(partitions=3)
    keys = numbered(12)
    values = numbered(24)
    for number, key in enumerate(keys):
        store(world, *values, key=key, partition=number % 3)
    written = []
    writers = {node: Writer(world, node, written, handler_seconds=0.05, lists=lists) for node in world.nodes.values()}
    for node in world.nodes.values():
        world.run_until(lambda node=node: writers[node].stream._window.unsettled, 10, "it gets nothing")
        node.enter(node.broker.begin_stop)
        assert writers[node].error().code == pb.SHUTTING_DOWN
        parts = node.broker.parts
        world.run_until(
            lambda parts=parts: not (parts.shutdown.unfinished or parts.subscriptions.has_busy_streams), 5, "it waits"
        )
        node.stop()
        node.start()
        world.run(1)
        writers[node] = Writer(world, node, written, handler_seconds=0.05, lists=lists)
    world.run_until(lambda: len(written) >= len(keys) * len(values), 60, "messages are missing")
    for key in keys:
        assert [value for one, value in written if one == key] == values


def test_a_stopping_node_waits_only_for_the_stop_timeout_and_blames_no_message():
    world = with_topic()
    store(world, *numbered(3))
    node, other = others(world, leader(world))
    hung = Reader(world, node)
    hung.wait(3)
    node.enter(node.broker.begin_stop)
    store(world, b"late")
    world.run(node.broker.config.stop_timeout_seconds / 2)
    assert not hung.stream.ended
    assert node.broker.parts.subscriptions.has_busy_streams
    assert hung.error(seconds=2).code == pb.SHUTTING_DOWN
    assert len(hung.received) == 3
    assert [one.attempt for one in Reader(world, other).wait(4, seconds=2)] == [1] * 4


def test_stop_ends_a_stream_once_all_is_settled_and_committed():
    world = with_topic(partitions=2)
    store(world, b"a1", b"a2", key=b"a")
    store(world, b"b1", b"b2", key=b"b", partition=1)
    stopping = Reader(world, world.nodes[1])
    first, second = stopping.wait(2)
    stopping.send(stop=True, ack=[first.ack_id])
    other = Reader(world, world.nodes[2], handler_seconds=0)
    world.run(5)
    assert not stopping.stream.ended
    assert other.values == [first.message.key + b"2"]
    stopping.send(stop=True, ack=[second.ack_id])
    assert stopping.error() is None
    assert len(stopping.received) == 2
    assert [one.attempt for one in other.wait(2)] == [1, 1]
    other.send(stop=True)
    assert other.error() is None
    assert Reader(world, world.nodes[3], stop=True).error() is None
    assert [one.unsettled for one in describe(world).backlogs] == [0, 0]
    world.run(1.5)
    assert not connection_state(world)


def test_only_a_silent_stream_that_uses_the_lease_loses_its_messages():
    world = with_topic()
    idle = Reader(world, world.nodes[1], use_lease=True).opened()
    alter(world, lease_ms=2000)
    world.run(5)
    idle.finish()
    store(world, *numbered(3))
    readers = []
    for use_lease in (False, True, True):
        readers.append(Reader(world, world.nodes[1], max_unacked=1, use_lease=use_lease))
        readers[-1].wait(1)
    without_lease, busy, silent = readers
    spare = Reader(world, world.nodes[2])
    for step in range(1, 13):
        world.run(0.5)
        busy.send()  # even an empty request renews its leases
        if step <= 3:  # within the lease
            assert not spare.received
        if step >= 6:  # a second or more after it
            assert spare.values == silent.values
    assert silent.error().code == pb.TIMED_OUT
    assert not without_lease.stream.ended
    assert not busy.stream.ended


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("lists", [False, True])
def test_a_message_that_crashes_its_handler_blocks_only_its_key(lists):
    world = with_topic(partitions=3)
    store(world, b"bad", b"behind", key=b"bad")
    for number in range(99):
        store(world, b"good", key=b"%d" % number, partition=number % 3)
    done = set()
    for _ in range(10):  # each client crashes as soon as it has received the bad message
        reader = Reader(world, world.nodes[1], lists=lists)
        while not any(one.message.value == b"bad" for one in reader.received) and len(done) < 99:
            reader.send(ack=[one.ack_id for one in reader.received])
            done |= {one.message.key for one in reader.received}
            reader.received.clear()
            world.run(0.02)
        reader.close()
        world.run(0.5)
    assert done == set(numbered(99))


def test_after_two_broken_streams_suspects_wait_and_come_one_at_a_time():
    world = with_topic(partitions=3)
    for partition in range(3):
        store(world, *numbered(2), partition=partition)
    for attempt in (1, 2):
        broken = Reader(world, world.nodes[attempt], lists=True)
        assert {one.attempt for one in broken.wait(6, seconds=1)} == {attempt}
        broken.close()
    reader = Reader(world, world.nodes[3], lists=True)
    world.run(1.5)
    assert not reader.received
    world.run(2)
    for count in range(1, 7):
        assert len(reader.received) == count
        reader.send(ack=[reader.received[-1].ack_id])
        world.run(0.5)
    store(world, *numbered(5))
    reader.wait(11, seconds=0.5)  # with no suspects left, the five come together


@pytest.mark.sweep(quick=0)
def test_a_client_that_acks_in_batches_is_held_up_by_suspects_only_for_the_lease():
    world = with_topic()
    store(world, *numbered(4))
    for node_id in (1, 2):
        broken = Reader(world, world.nodes[node_id])
        broken.wait(4)
        broken.close()
    alter(world, lease_ms=1000)
    Reader(world, world.nodes[3]).wait(4, seconds=6)


@pytest.mark.sweep(quick=0)
def test_the_death_of_a_node_makes_no_suspects():
    world = with_topic()
    store(world, *numbered(4))
    home = leader(world)
    for node in others(world, home):
        Reader(world, node).wait(4, seconds=30)
        node.crash()
        world.run(5)
        node.start()
        world.run(2)
    broken = Reader(world, home)
    broken.wait(4, seconds=1)
    broken.close()
    assert {one.attempt for one in Reader(world, home).wait(4, seconds=1)} == {4}  # at once, as after one break
