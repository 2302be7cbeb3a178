"""One link or one database fails and stays so: what a majority can do is done all the same."""

from unittest.mock import Mock

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.core.peers.outbox import Lane, Packet
from quorumlog.node.broker.leadership.balancer import BALANCE_SECONDS, UNANSWERED_SECONDS
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.links import WAYS, cut
from tests.simulation.helpers.moving import decider, drain, group_of, reassign, settled, world_of, written
from tests.simulation.scenes import acked, answer, batch, leader, leaders, others, produce, replica_of, values_on

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def cluster_replica(world: World) -> Replica:
    broker = decider(world).broker
    assert broker is not None
    assert broker.cluster.replica is not None
    return broker.cluster.replica


def led_by_another_than_the_decider() -> tuple[World, int, list[int]]:
    """Five nodes, the one that leads `__cluster`, and the others: the first three have `t`, the first one leads it."""
    world = World(1, nodes=5, groups_partitions=1)  # with fast ticks a cut link would elect another decider
    world.found()
    create_topic(world, "t", 1)
    settled(world)
    deciding = decider(world).node_id
    rest = [node_id for node_id in world.nodes if node_id != deciding]
    reassign(world, rest[:3])
    settled(world)
    world.run_until(lambda: leaders(world) == [world.nodes[rest[0]]], 20.0, "the preferred one does not lead")
    return world, deciding, rest


def let_it_go_on_deciding(world: World) -> None:
    """As where every other voter of the metadata is out of touch with some node, too."""
    broker = decider(world).broker
    assert broker is not None
    broker.context.services.tick.remove(broker.parts.balance.tick)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("one_way", [False, True])
def test_a_node_that_hears_no_news_of_the_catalogue_hands_its_groups_to_those_that_do(one_way: bool) -> None:
    world, deciding, (cut_off, *_) = led_by_another_than_the_decider()
    let_it_go_on_deciding(world)
    world.cut |= {(deciding, cut_off)} if one_way else {(deciding, cut_off), (cut_off, deciding)}
    world.run(3.0)
    drain(world, cut_off)
    world.run_until(lambda: cut_off not in group_of(world).replicas, 5.0, "nothing is to move")
    settled(world, 4 * BALANCE_SECONDS)


@pytest.mark.sweep(quick=0)
def test_it_offers_them_to_the_next_one_where_the_first_does_not_hear_it() -> None:
    world, deciding, (cut_off, second, *_) = led_by_another_than_the_decider()
    let_it_go_on_deciding(world)
    reassign(world, [cut_off, deciding, second])
    settled(world)
    world.run(3.0)
    world.cut.add((cut_off, deciding))
    world.run(3.0)
    drain(world, cut_off)
    world.run_until(lambda: cut_off not in group_of(world).replicas, 5.0, "nothing is to move")
    settled(world, 6 * BALANCE_SECONDS)


@pytest.mark.sweep(quick=0)
def test_such_a_node_is_preferred_again_only_once_it_has_heard_them() -> None:
    world, deciding, (cut_off, second, _, spare) = led_by_another_than_the_decider()
    let_it_go_on_deciding(world)
    world.cut |= {(deciding, cut_off), (cut_off, deciding)}
    drain(world, spare)
    world.run(3 * BALANCE_SECONDS)
    term = replica_of(leader(world)).raft.term
    world.run(3 * BALANCE_SECONDS)
    assert leader(world).node_id == second
    assert replica_of(leader(world)).raft.term == term
    world.cut.clear()
    world.run_until(lambda: leaders(world) == [world.nodes[cut_off]], 3 * BALANCE_SECONDS, "it does not lead again")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("ways", WAYS)
def test_a_leader_that_is_to_leave_and_cannot_reach_the_new_replica_lets_another_fill_it(ways: str) -> None:
    world, _, (leaving, second, third, new) = led_by_another_than_the_decider()
    cut(world, leaving, new, ways)
    reassign(world, [new, second, third])
    settled(world, 3 * BALANCE_SECONDS)


@pytest.mark.sweep(quick=0)
def test_so_does_one_whose_entries_alone_do_not_get_there(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on a link that swallows large packets: the lanes are connections of their own."""
    world, _, (leaving, second, third, new) = led_by_another_than_the_decider()
    send = world.send

    def swallow(sender: SimNode, peer: int, lane: Lane, packet: Packet) -> None:
        if (sender.node_id, peer, lane) != (leaving, new, Lane.BULK):
            send(sender, peer, lane, packet)

    monkeypatch.setattr(world, "send", swallow)
    reassign(world, [new, second, third])
    settled(world, 3 * BALANCE_SECONDS + UNANSWERED_SECONDS)


@pytest.mark.sweep(quick=0)
def test_and_one_that_misses_no_more_replicas_than_the_others() -> None:
    world, _, (leaving, second, third, new) = led_by_another_than_the_decider()
    cut(world, leaving, new, "both")
    cut(world, second, third, "both")
    reassign(world, [new, second, third])
    settled(world, 3 * BALANCE_SECONDS + UNANSWERED_SECONDS)


@pytest.mark.sweep(quick=0)
def test_one_that_can_reach_it_fills_it_first() -> None:
    world, _, (_, second, third, new) = led_by_another_than_the_decider()
    world.cut |= {(second, new), (new, second)}
    world.nodes[new].hold_syncs()
    reassign(world, [new, second, third])
    world.run(2 * BALANCE_SECONDS)
    world.nodes[new].release_syncs()
    settled(world)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("ways", WAYS)
def test_a_leader_that_is_to_stay_and_cannot_reach_the_new_replica_lets_another_fill_it(ways: str) -> None:
    world, _, (staying, second, _, new) = led_by_another_than_the_decider()
    cut(world, staying, new, ways)
    reassign(world, [staying, second, new])
    settled(world, 4 * BALANCE_SECONDS)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("ways", WAYS)
def test_a_partition_is_led_from_where_all_its_replicas_are_reached_until_the_preferred_one_reaches_them(
    ways: str,
) -> None:
    world, _, (preferred, second, third, _) = led_by_another_than_the_decider()
    cut(world, preferred, second, ways)
    world.run(3 * BALANCE_SECONDS)
    term = replica_of(leader(world)).raft.term
    world.run(4 * BALANCE_SECONDS)
    assert (leader(world).node_id, replica_of(leader(world)).raft.term) == (third, term)
    values = written(world, 0)
    world.run(1.0)
    assert values_on(world, world.nodes[second]) == values
    world.cut.clear()
    world.run_until(lambda: leaders(world) == [world.nodes[preferred]], 2 * BALANCE_SECONDS, "it does not lead again")


@pytest.mark.sweep(quick=0)
def test_a_node_that_lags_keeps_a_partition_whose_other_replicas_do_not_reach_each_other() -> None:
    world, _, (preferred, second, third, _) = led_by_another_than_the_decider()
    cut(world, second, third, "both")
    term, lagging = replica_of(leader(world)).raft.term, world.nodes[preferred]
    stutter(world, lagging, 6 * BALANCE_SECONDS)
    assert (leader(world), replica_of(lagging).raft.term) == (lagging, term)
    world.cut.clear()
    stutter(world, lagging, 3 * BALANCE_SECONDS)
    assert leader(world).node_id == second


def stutter(world: World, node: SimNode, seconds: float) -> None:
    """Let a node stand still most of the time, and never for so long that it is taken for dead."""
    for _ in range(int(seconds / 0.5)):
        node.pause()
        world.run(0.45)
        node.resume()
        world.run(0.05)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("ways", WAYS)
def test_the_metadata_is_led_from_where_all_nodes_are_reached(ways: str) -> None:
    world, deciding, rest = led_by_another_than_the_decider()
    for node_id in rest[:2]:
        cut(world, deciding, node_id, ways)
    world.run(3 * BALANCE_SECONDS)
    create_topic(world, "new", 5)
    for partition in range(5):
        leader(world, partition, "new")
    assert all(broker.catalogue.topic("new") for broker in world.brokers().values())


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seconds", [0.5, BALANCE_SECONDS / 2, 3 * BALANCE_SECONDS])
def test_a_node_that_all_lose_and_find_again_one_after_the_other_moves_no_leader(seconds: float) -> None:
    world, deciding, (preferred, second, third, spare) = led_by_another_than_the_decider()
    terms = [replica.raft.term for replica in (replica_of(leader(world)), cluster_replica(world))]
    turns = [deciding, preferred, third, spare]
    for _ in range(5):
        for node_id in turns:
            cut(world, node_id, second, "both")
            world.run(0.3)
        world.run(seconds)
        for node_id in reversed(turns):
            world.cut -= {(node_id, second), (second, node_id)}
            world.run(0.3)
        world.run(BALANCE_SECONDS + 0.7)
    assert [replica.raft.term for replica in (replica_of(leader(world)), cluster_replica(world))] == terms


@pytest.mark.parametrize("name", ["new", "t"], ids=["a change", "a refusal"])
def test_a_leader_of_the_metadata_whose_database_takes_nothing_sends_on_whoever_waits(name: str) -> None:
    world = world_of(3)
    settled(world)
    node = decider(world)
    assert node.broker is not None
    node.storage.refusing = True
    answers: list[pb.CreateTopicResponse] = []
    node.broker.context.producer_ids.init_producer(lambda _: None)  # something to write
    node.pump()
    node.broker.parts.admin.create_topic(pb.CreateTopicRequest(name=name), answers.append)
    node.pump()
    assert answer(world, answers).error.retriable
    node.storage.refusing = False
    world.run(2.0)
    assert len(answers) == 1


@pytest.mark.sweep(quick=0)
def test_answers_do_not_pile_up_while_a_database_pushes_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """They would leave all at once, and keep the sound nodes busy for longer than these may be silent."""
    world = world_of(3)
    node = others(world, leader(world))[0]
    node.storage.refusing = True
    acked(world, produce(leader(world), batch([b"something to write"])))
    world.run(10.0)
    assert node.broker is not None
    send = Mock(wraps=world.send)
    monkeypatch.setattr(world, "send", send)
    node.storage.refusing = False
    world.run(1.0)
    assert max(len(call.args[-1].raft) for call in send.call_args_list) < 5 * len(node.broker.multi.replicas)
    assert values_on(world, node) == [b"something to write"]
