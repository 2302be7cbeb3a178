"""Every node lists a replica as in sync only while it has caught up."""

from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.api.discovery import replica_sets
from quorumlog.node.api.readiness import why_not_ready
from quorumlog.node.broker.core.peers.liveness import GONE_SECONDS
from quorumlog.node.broker.core.peers.outbox import Lane
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import acked, batch, find_replica, leader, others, produce, replica_of, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


class Scene(World):
    """A topic with three replicas. The node `starved` gets heartbeats, but no entries of it.

    With a `delay`, it gets them that many seconds late.
    """

    starved = delay = None
    reports = 0

    def __init__(self, nodes=4, seed=1):
        super().__init__(seed, nodes, groups_partitions=1)
        self.advertises_kafka = True
        self.found()
        self.topic_id = create_topic(self, "t", 1)
        self.head = leader(self)
        self.group_id = replica_of(self.head).group_id
        self.follower, self.third = filter(find_replica, others(self, self.head))
        self.until_complete()

    def send(self, sender, peer, lane, packet):
        self.reports += sum(one.HasField("lag_report") for one in packet.forwarded)
        if lane is Lane.BULK and self.nodes[peer] is self.starved:
            if self.delay:
                self.after(self.delay, partial(super().send, sender, peer, lane, packet))
                return
            packet.raft = [one for one in packet.raft if one[0] != self.group_id]
        super().send(sender, peer, lane, packet)

    def sets(self, node):
        known = node.broker.router.leader_of(self.group_id)
        return replica_sets(node.api, self.topic_id, pb.PartitionMetadata(leader=known))

    def views(self):
        return [self.sets(node) for node in self.nodes.values() if node.broker and not node.paused]

    def listed(self, node):
        return any(node.node_id in in_sync for _, in_sync in self.views())

    def complete(self):
        return all(len(in_sync) == 3 and set(in_sync) == set(replicas) for replicas, in_sync in self.views())

    def until_complete(self):
        self.run_until(self.complete, 30, "the partition stays under-replicated")

    def holds(self, condition, seconds):
        for _ in range(int(seconds * 100)):
            assert condition(), self.views()
            self.run(0.01)

    def write_for(self, seconds):
        for _ in range(seconds * 10):
            produce(self.head, batch([b"x"]))
            self.run(0.1)

    def write(self):
        acked(self, produce(leader(self), batch([b"x"])))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", [pytest.param(1, marks=pytest.mark.main_path), 2, 3])
def test_a_restarted_replica_is_listed_nowhere_until_it_has_caught_up(seed):
    world = Scene(seed=seed)
    world.faults.loss = world.faults.duplication = world.faults.held_back = 0.1 * (seed - 1)
    world.follower.crash()
    world.write()
    world.starved = world.follower
    world.follower.start()
    world.holds(lambda: not world.listed(world.follower), 3)
    world.starved = None
    world.until_complete()
    assert replica_of(world.follower).log_end_offset == 1


def test_a_follower_that_falls_behind_stays_out_under_the_next_leader_and_for_a_restarted_node():
    world = Scene()
    world.starved = world.follower
    world.write()
    world.run_until(lambda: not world.listed(world.follower), 3, "it stays in sync")
    assert world.head.broker.parts.in_sync.lacks_replicas(replica_of(world.head))
    (status,) = (one for one in world.head.broker.parts.reporting.status().replicas if one.topic == "t")
    assert [one.node_id for one in status.peers if one.out_of_sync] == [world.follower.node_id]
    replica_of(world.head).raft.transfer_leadership(world.third.node_id)
    world.run_until(lambda: replica_of(world.third).leads, 2, "nobody takes over")
    restart(world, next(node for node in world.nodes.values() if not find_replica(node)))
    world.holds(lambda: not world.listed(world.follower), 5)
    world.starved = None
    world.until_complete()


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize(("delay", "rejoins"), [(1, True), (3, False)])
def test_under_endless_writes_a_restarted_follower_rejoins_if_it_stays_near(delay, rejoins):
    world = Scene(3)
    world.follower.crash()
    world.write_for(2)
    world.starved, world.delay = world.follower, delay
    world.follower.start()
    world.write_for(18)
    for _ in range(4):
        world.write_for(1)
        assert world.complete() == world.listed(world.follower) == rejoins


@pytest.mark.sweep(quick=0)
def test_a_restarted_follower_rejoins_although_each_read_for_it_is_outdated_by_new_writes():
    world = Scene(3)
    world.follower.crash()
    world.head.broker.multi.tails.size_bytes_max = 0
    loader = world.head.broker.multi.readers.applied
    submit = loader._submit
    loader._submit = lambda *read: world.after(0.25, partial(submit, *read))
    world.write_for(2)
    world.follower.start()
    world.write_for(15)
    assert why_not_ready(world.follower) is None
    assert world.complete()


def test_a_paused_node_is_not_in_sync_just_because_it_is_heard_again():
    world = Scene()
    world.starved = world.follower
    world.follower.pause()
    world.write()
    world.run(2)
    world.follower.resume()
    asked = others(world, world.follower)
    world.holds(lambda: all(world.follower.node_id not in world.sets(node)[1] for node in asked), 1)


def test_a_healthy_cluster_reports_nothing_whether_busy_or_idle():
    world = Scene()
    world.run(1)
    world.faults.delay_max, reports = 0.05, world.reports
    for _ in range(100):
        produce(world.head, batch([b"x"]))
        world.holds(world.complete, 0.03)
    world.holds(world.complete, 3)
    assert replica_of(world.head).raft.quiesced
    assert world.reports == reports


def test_a_new_replica_is_listed_only_once_it_is_filled():
    world = Scene()
    world.run(2)
    world.starved = new = next(node for node in world.nodes.values() if not find_replica(node))
    target = pb.PartitionPlacement(topic="t", replicas=[world.head.node_id, world.third.node_id, new.node_id])
    controller = next(node for node in world.nodes.values() if node.broker.cluster.decides)
    controller.api.reassign(CALLER, pb.ReassignRequest(placements=[target]), lambda _: None)
    world.holds(lambda: not world.listed(new), 2)
    world.starved = None
    world.until_complete()
    assert world.listed(new)


def test_a_partition_is_under_replicated_until_its_wiped_replica_is_back():
    world = Scene(3)
    world.write()
    world.run(2)
    Admission(world)
    world.follower.stop()
    world.follower.lose_disk()
    world.follower.start()
    world.run_until(lambda: any(0 < len(ins) == len(all_) for all_, ins in world.views()), 60, "it does not heal")
    assert replica_of(world.follower).log_end_offset == 1


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("nodes", [3, 5])
def test_a_restarted_node_that_reaches_only_the_leader_is_neither_ready_nor_in_sync(nodes):
    world = Scene(nodes)
    node, head = world.follower, world.head
    node.stop()
    world.run(2)
    for other in others(world, node):
        if other is not head:
            world.cut |= {(node.node_id, other.node_id), (other.node_id, node.node_id)}
    node.start()
    world.run(2 * GONE_SECONDS)
    assert why_not_ready(node) is not None
    assert not world.listed(node)
    world.cut.clear()
    world.until_complete()
    world.run_until(lambda: why_not_ready(node) is None, 5, "it does not become ready")
