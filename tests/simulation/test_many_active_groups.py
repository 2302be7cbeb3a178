"""More groups are awake at once than a node could serve at their usual pace."""

from collections import defaultdict
from functools import partial
from unittest.mock import Mock

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.node.broker.controller import reassignment
from quorumlog.node.broker.core.peers import ticker
from quorumlog.node.broker.core.peers.outbox import Lane, Packet
from quorumlog.node.broker.leadership.balancer import BALANCE_SECONDS
from tests.simulation.scenes import founded, leaders, replica_of

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

PARTITIONS = 100
SCALE = 50
"""One group here stands for so many."""


class BusyWorld(World):
    """Messages of groups wait for each other at the node that they are for, once `message_seconds` is set."""

    def __init__(self, *arguments: int, **options: object) -> None:
        self.message_seconds = 0.0
        self._free_at: defaultdict[int, float] = defaultdict(float)
        super().__init__(*arguments, **options)  # type: ignore[arg-type]  # passed on as they come

    def send(self, sender: SimNode, peer: int, lane: Lane, packet: Packet) -> None:
        self._free_at[peer] = max(self._free_at[peer], self.clock.now()) + len(packet.raft) * self.message_seconds
        self.at(self._free_at[peer], partial(super().send, sender, peer, lane, packet))


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> BusyWorld:
    """Three nodes at their usual pace, all of whose groups sleep."""
    monkeypatch.setattr(ticker, "GROUPS_PER_TICK_MAX", ticker.GROUPS_PER_TICK_MAX // SCALE)
    world = founded(pace=Pace(), make=BusyWorld)
    assert isinstance(world, BusyWorld)
    create_topic(world, "t", PARTITIONS)
    fall_asleep(world)
    return world


def all_sleep(world: World) -> bool:
    return all(one.raft.quiesced for broker in world.brokers().values() for one in broker.multi.replicas.values())


def fall_asleep(world: World) -> None:
    """Run until all groups sleep, also after a round in which leaders may be balanced."""
    for _ in range(10):
        world.run(BALANCE_SECONDS + 1)
        if all_sleep(world):
            return
    pytest.fail("some groups stay awake")


def terms(node: SimNode) -> list[int]:
    return [replica_of(node, partition).raft.term for partition in range(PARTITIONS)]


@pytest.mark.sweep(quick=0)
def test_all_partitions_get_leaders_and_keep_them_beside_a_dead_node(world: BusyWorld) -> None:
    world.message_seconds = SCALE * 100e-6
    before = terms(world.nodes[1])
    world.nodes[3].crash()
    world.run(5.0)
    for _ in range(20):
        assert all(leaders(world, partition) for partition in range(PARTITIONS))
        world.run(1.0)
    assert all(term <= former + 1 for former, term in zip(before, terms(world.nodes[1]), strict=True))


def test_all_partitions_get_leaders_and_fall_asleep_after_all_nodes_have_restarted(world: BusyWorld) -> None:
    for node in world.nodes.values():
        node.crash()
    world.run(1.0)
    world.message_seconds = SCALE * 100e-6
    world.start_all()
    world.run(10.0)
    assert all(leaders(world, partition) for partition in range(PARTITIONS))
    fall_asleep(world)


@pytest.mark.sweep(quick=0)
def test_a_node_with_few_groups_waits_for_the_heartbeats_of_one_with_many(world: BusyWorld) -> None:
    Admission(world)
    added = world.add_node()
    head = next(broker for broker in world.brokers().values() if broker.cluster.decides)
    head.parts.members.add_node(added.descriptor(), lambda _: None)
    world.run(5.0)
    next(node for node in world.nodes.values() if node.broker is not head).crash()
    world.run(5.0)
    assert added.broker is not None
    replica = added.broker.cluster.replica
    assert replica is not None
    for _ in range(100):
        assert replica.raft.leader_id
        world.run(0.1)


@pytest.mark.sweep(quick=0)
def test_unwritten_partitions_are_seldom_checked_beside_a_dead_node(world, monkeypatch):
    monkeypatch.setattr(reassignment, "ACTIVE_PER_ROUND", reassignment.ACTIVE_PER_ROUND // SCALE)
    world.nodes[3].crash()
    world.run(20.0)
    replica, looked_at = replica_of(leaders(world, 0)[0]), []
    monkeypatch.setattr(replica.log, "upto_for_time", read := Mock(wraps=replica.log.upto_for_time))
    monkeypatch.setattr(reassignment.Reassigner, "_look", lambda _, replicas: looked_at.extend(replicas))
    world.run(10.0)
    assert not replica.raft.quiesced
    assert not read.called
    assert 1 <= looked_at.count(replica) <= 3


@pytest.mark.sweep(quick=0)
def test_a_new_topic_does_not_wait_for_the_long_timeouts(world: BusyWorld) -> None:
    world.nodes[3].crash()
    world.run(15.0)
    create_topic(world, "new", 4, replicas=2)
    world.run(3.0)
    assert all(leaders(world, partition, "new") for partition in range(4))
