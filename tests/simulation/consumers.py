"""A client of `Consume` in the simulator, and the steps that its tests share."""

from quorumlog.chaos.sim.checks.consumers import broken_invariants
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.messaging.stream import ConsumeStream
from quorumlog.node.api.queues import QueuesApi
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import messaging_pb2 as mp
from quorumlog.proto.names import group_queue_name
from tests.simulation import scenes
from tests.simulation.scenes import acked, answer, leader

QUEUE = group_queue_name("share", "g", "t")


class Reader:
    """A client that reads whatever its stream gives. With `handler_seconds` it also acks, one message at a time."""

    def __init__(self, world, node, topic="t", group="g", *, handler_seconds=None, user=None, **first):
        self.world = world
        self.node = node
        self.got = []
        self.lists = []
        self.heartbeats = 0
        self.reads = True
        self._handler_seconds = handler_seconds
        self._busy_until = 0
        self._memory = node.api.pool.open(f"client {world.rng.random()}")
        self.stream = ConsumeStream(node.api, RequestContext("test", user, self._memory), "reader", self.wake)
        self.send(topic=topic, group=group, **first)

    def wake(self):
        self.world.after(0, lambda: self.node.broker and self.node.enter(self._read))

    def _read(self):
        while self.reads and (response := self.stream.take()) is not None:
            deliveries = [response] if response.ack_id else list(response.deliveries)
            self.heartbeats += not deliveries
            self.got += deliveries
            if response.deliveries:
                self.lists.append(deliveries)
            for delivery in deliveries if self._handler_seconds is not None else ():
                self._busy_until = max(self._busy_until, self.world.clock.now()) + self._handler_seconds
                self.world.at(self._busy_until, lambda one=delivery: self.handle(one))
        assert not list(broken_invariants(self.node.broker, self.node.connections))

    def handle(self, delivery):
        self.send(ack=[delivery.ack_id])

    def send(self, **fields):
        self.node.enter(lambda: self.stream.on_request(mp.ConsumeRequest(**fields)))

    def wait(self, count, seconds=10):
        self.world.run_until(lambda: len(self.got) >= count or self.stream.ended, seconds, "too few deliveries")
        assert not self.stream.ended, self.stream.error
        return self.got

    def opened(self):
        self.world.run_until(lambda: self.heartbeats or self.got or self.stream.ended, 10, "not open")
        assert not self.stream.ended, self.stream.error
        return self

    def error(self, seconds=10):
        self.world.run_until(lambda: self.stream.ended, seconds, "the stream goes on")
        self.close()
        return self.stream.error

    def finish(self):
        self.node.enter(self.stream.finish)
        assert self.error() is None

    def close(self):
        self.node.enter(self.stream.close)
        self._memory.close()

    @property
    def values(self):
        return [one.message.value for one in self.got]


def with_topic(partitions=1):
    """Packets keep their order, as over TCP. Otherwise the relay would pause for its resends."""
    world, _ = scenes.with_topic(partitions=partitions)
    world.faults.delay_min = world.faults.delay_max
    return world


def store(world, *values, key=None, partition=0, topic="t", **record):
    request, results, node = pb.ProduceRequest(), [], leader(world, partition, topic)
    rows = pb.Rows(records=[pb.Record(key=key, value=one, **record) for one in values])
    request.batches.add(topic=topic, partition=partition, rows=rows)
    node.enter(lambda: node.api.produce(CALLER, request, results.append))
    acked(world, results)


def call(world, method, request, node=None):
    results, node = [], node or world.nodes[1]
    node.enter(lambda: method(node.api)(CALLER, request, results.append))
    return answer(world, results)


def change_queue(world, request):
    assert not call(world, lambda api: QueuesApi(api).change_queue, request).error.code


def coordinator(world):
    def found():
        brokers = world.brokers().items()
        return [
            world.nodes[at] for at, one in brokers if not isinstance(one.parts.groups.coordinator_of("g"), pb.Error)
        ]

    world.run_until(found, 20, "no coordinator")
    return found()[0]


def describe(world):
    return call(world, lambda api: api.describe_group, pb.DescribeGroupRequest(group="g"), coordinator(world))


def commit(world, offset, topic="t"):
    request = pb.CommitOffsetsRequest(group="g")
    request.offsets.add(partition=pb.TopicPartition(topic=topic), offset=offset)
    return call(world, lambda api: api.commit_offsets, request, coordinator(world)).error.code


def numbered(count):
    return [b"%d" % number for number in range(count)]
