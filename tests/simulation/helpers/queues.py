"""Queues, their senders and their workers."""

import pytest

from quorumlog.core.queues.session import WorkSession
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.broker.queues import cache
from quorumlog.node.broker.queues import log as queue_log
from quorumlog.node.queues import backlog, dispatcher, removals
from quorumlog.node.queues.replicated import state
from quorumlog.node.replica import snapshots
from quorumlog.node.storage.log import raft_log
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import acked, answer, batch, leader, leaders, others, produce

CONTEXT = RequestContext("test")
SOURCE = pb.QueuePartition(queue="t")


@pytest.fixture(autouse=True)
def small(monkeypatch):
    """Short logs get snapshots, several blocks and many reads."""
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", 500)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 4)
    monkeypatch.setattr(backlog, "BLOCK_OFFSETS", 4)
    monkeypatch.setattr(state, "BLOCK_OFFSETS", 4)
    monkeypatch.setattr(removals, "BLOCK_OFFSETS", 4)
    monkeypatch.setattr(dispatcher, "WINDOW_MAX", 4)
    monkeypatch.setattr(queue_log, "READ_BYTES", 100)
    monkeypatch.setattr(cache, "SEGMENTS_MAX", cache.LOADS_MAX)
    monkeypatch.setattr(cache, "SEGMENT_BYTES_MAX", 1000)


def call(world, node, method, request):
    """Call the node's `QueuesApi`, and return its response."""
    replies = []
    getattr(QueuesApi(node.api), method)(CONTEXT, request, replies.append)
    node.pump()
    return answer(world, replies)


def with_queue(world, topic="", **policy):
    """Create the queue `t`, through a node that does not lead `__cluster`. Returns the world."""
    follower = next(node for node in world.nodes.values() if not node.broker.cluster.takes_requests)
    request = pb.CreateQueueRequest(name="t", topic=topic, policy=pb.QueuePolicy(**policy))
    assert call(world, follower, "change_queue", request).queue.name == "t"
    leader(world)
    world.run(0.3)
    return world


def stats(world):
    return call(world, leader(world), "describe_queue", SOURCE)


def send(world, *values):
    for value in values:
        acked(world, produce(leader(world), batch([value])))


def transfer(world, topic):
    """Transfer the leadership of the topic's partition 0 to another node."""
    node = leader(world, topic=topic)
    replies = []
    request = pb.TransferLeadershipRequest(topic=topic, to_node_id=others(world, node)[0].node_id)
    node.api.transfer_leadership(CONTEXT, request, replies.append)
    node.pump()
    assert not answer(world, replies).HasField("error")


class Worker:
    """A worker of the queue `t` that follows the newest leader. `work` drives it, and the test settles its jobs."""

    def __init__(self, world, worker_id, prefetch=1):
        self.world = world
        self.session = WorkSession(SOURCE, worker_id, prefetch, wake=lambda: None)
        self.jobs = []
        """All jobs that it has received."""
        self.inbox = []
        """The responses of its stream that it has not read yet."""
        self.node = None
        self.broker = None
        """The broker that serves its stream. A restarted node has another one."""
        self.stream = None

    def step(self):
        """Read the responses, open a new stream after an error or a leader change, and send the next request."""
        while self.inbox and not self.inbox[0].HasField("error"):
            self.jobs += self.session.on_response(self.inbox.pop(0))
        leading = leaders(self.world)
        if not leading:
            return
        has_failed = bool(self.inbox)  # the loop above stops only at an error
        if has_failed or leading[0].broker is not self.broker:
            self.node = leading[0]
            self.broker = self.node.broker
            self.inbox = []
            self.stream = QueuesApi(self.node.api).work(CONTEXT, self.inbox.append)
            self.stream.on_request(self.session.open_request())
        self.stream.on_request(self.session.next_request(renew=True))
        self.node.pump()


def work(world, *workers, seconds=0.4):
    """Run the world, and give each worker a step every 20 ms."""
    for _ in range(round(seconds / 0.02)):
        for worker in workers:
            worker.step()
        world.run(0.02)
