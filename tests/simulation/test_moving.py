"""Replicas move while records are written: nothing is lost, and nobody is left behind."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.controller.reassignment import MOVE_SECONDS, Reassigner
from quorumlog.node.broker.controller.scheduler import LEADERLESS_SECONDS
from quorumlog.node.broker.core.peers.outbox import Lane, Packet
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID, GROUPS_TOPIC
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import group_of_key
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import Message, MessageType, NodeId
from tests.simulation.helpers.moving import (
    GROUPS_MAX,
    decider,
    drain,
    group_of,
    hosts,
    reassign,
    settled,
    with_more_partitions_than_move_at_once,
    without_surveys,
    world_of,
    written,
)
from tests.simulation.scenes import FAST, answer, leader, leaders, others, replica_of, values_on

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
def test_a_replica_moves_to_a_node_that_had_none() -> None:
    world = world_of(4)
    settled(world)
    values = written(world, 0)
    before = group_of(world).replicas
    (new,) = set(world.nodes) - set(before)
    reassign(world, [*before[:2], new])
    settled(world)
    assert sorted(hosts(world)) == sorted([*before[:2], new])
    values += written(world, 5)
    world.run(0.5)
    replica = replica_of(world.nodes[new])
    assert replica.counting
    assert set(replica.voters) == {*before[:2], new}
    assert values_on(world, world.nodes[new]) == values
    # It votes: with one of the others away everything goes on.
    world.nodes[before[0]].crash()
    written(world, 10)


@pytest.mark.sweep(quick=0)
def test_a_learner_that_alone_has_the_last_entry_of_a_dead_leader_leads_until_it_is_committed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = world_of(4)
    settled(world)
    values = written(world, 0)
    group, first = group_of(world), leader(world)
    second, third = (node_id for node_id in group.replicas if node_id != first.node_id)
    (learner,) = (node for node in world.nodes.values() if node.node_id not in group.replicas)
    send = world.send

    def lose(lost: Callable[[Message], bool]) -> None:
        def send_the_rest(sender: SimNode, peer: int, lane: Lane, packet: Packet) -> None:
            packet.raft[:] = [
                (one, message) for one, message in packet.raft if one != group.group_id or not lost(message)
            ]
            send(sender, peer, lane, packet)

        monkeypatch.setattr(world, "send", send_the_rest)

    lose(lambda _: replica_of(first).configuration.joint)
    reassign(world, [first.node_id, second, learner.node_id])
    world.run_until(lambda: replica_of(first).configuration.joint, 10.0, "the voters are not changed")
    before = replica_of(learner).raft.last_index
    with_third = {(MessageType.PRE_VOTE, second), (MessageType.APPEND, third)}
    lose(lambda message: first.node_id in (message.sender, message.to) or (message.type, message.to) in with_third)
    world.run_until(lambda: replica_of(learner).raft.last_index > before, 10.0, "the second is not elected")
    world.nodes[second].crash()
    lose(lambda _: False)
    world.run_until(lambda: replica_of(learner).leads, 20.0, "nobody can lead but the learner, and it does not")
    assert learner.node_id not in replica_of(learner).voters
    world.run(3.0)
    values += written(world, 5)
    assert values_on(world, leader(world)) == values


def test_all_replicas_move_at_once_while_their_leader_goes_with_them() -> None:
    world = world_of(6)
    settled(world)
    values = written(world, 0)
    before = set(group_of(world).replicas)
    after = sorted(set(world.nodes) - before)
    reassign(world, after)
    settled(world)
    assert sorted(hosts(world)) == after
    values += written(world, 5)
    world.run(0.5)
    for node_id in after:
        assert values_on(world, world.nodes[node_id]) == values


def test_a_move_to_a_dead_node_waits_and_can_be_taken_back() -> None:
    world = world_of(4)
    settled(world)
    values = written(world, 0)
    before = group_of(world).replicas
    (new,) = set(world.nodes) - set(before)
    world.nodes[new].crash()
    reassign(world, [*before[:2], new])
    world.run(3.0)
    assert not group_of(world).settled
    values += written(world, 5)
    reassign(world, before)
    settled(world)
    world.nodes[new].start()
    world.run(2.0)
    assert sorted(hosts(world)) == sorted(before)
    assert values_on(world, world.nodes[before[2]]) == values


def test_a_replica_that_comes_back_to_a_node_is_filled_anew() -> None:
    world = world_of(4)
    settled(world)
    values = written(world, 0)
    before = group_of(world).replicas
    (new,) = set(world.nodes) - set(before)
    for replicas in ([*before[:2], new], before):
        reassign(world, replicas)
        settled(world)
        values += written(world, len(values))
    world.run(0.5)
    assert sorted(hosts(world)) == sorted(before)
    assert values_on(world, world.nodes[before[2]]) == values
    assert replica_of(world.nodes[before[2]]).counting


def test_one_replica_becomes_three_and_one_again() -> None:
    world = world_of(3)
    settled(world)
    values = written(world, 0)
    for replicas in ([1], [3, 2, 1], [2]):
        reassign(world, replicas)
        settled(world)
        values += written(world, len(values))
        world.run(0.5)
        assert sorted(hosts(world)) == sorted(replicas)
        for node_id in replicas:
            assert values_on(world, world.nodes[node_id]) == values


@pytest.mark.sweep(quick=0)
def test_a_replica_that_left_and_came_back_while_its_node_was_down_begins_anew() -> None:
    """Its node hears of both in one turn: what is deleted must not be taken for what is there."""
    world = world_of(4)
    settled(world)
    values = written(world, 0)
    before = group_of(world).replicas
    (new,) = set(world.nodes) - set(before)
    away = world.nodes[next(one for one in before if world.nodes[one] not in (leader(world), decider(world)))]
    away.crash()
    stayed = [one for one in before if one != away.node_id]
    reassign(world, [*stayed, new])
    settled(world)
    values += written(world, len(values))
    reassign(world, before)
    world.run(1.0)
    away.start()
    settled(world)
    values += written(world, len(values))
    world.run(0.5)
    assert values_on(world, away) == values
    replica, storage = replica_of(away), away.database.storage
    assert storage is not None
    stored = StoredRaftLog(storage, replica.group_id)
    assert (stored.first_index(), stored.last_index()) == (replica.log.first_index(), replica.log.last_index())
    assert stored.damaged == frozenset(), "what is in memory is on the disk"
    assert replica.counting


def test_a_node_is_not_emptied_onto_one_that_is_down() -> None:
    world = World(1, nodes=3)
    world.found()
    world.run(5.0)
    first = decider(world)
    assert first.broker is not None
    drained, dead = (node for node in world.nodes.values() if node is not first)
    dead.crash()
    world.run(15.0)
    drain(world, drained.node_id)
    world.run(10.0)
    groups = first.broker.catalogue.topics[GROUPS_TOPIC].partitions
    led = [partition for partition in groups if leaders(world, partition.partition, GROUPS_TOPIC)]
    assert len(led) == len(groups), "two of three were there all the time"


@pytest.mark.sweep(quick=0)
def test_a_wish_that_was_taken_back_before_anything_moved_is_not_followed_by_whoever_leads_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "quorumlog.node.broker.controller.reassignment.FIRST_LOOK_SECONDS", MOVE_SECONDS
    )  # rounds alone
    # With most seeds, the cut below costs `__cluster` its leader before the target assignment is undone.
    world = world_of(5, seed=8)
    settled(world)
    deciding = decider(world)
    first, second, third, spare = (node_id for node_id in world.nodes if node_id != deciding.node_id)
    reassign(world, [first, second, third])
    settled(world)
    world.run_until(lambda: leader(world).node_id == first, 20.0, "the preferred replica does not lead")
    leading, late = world.nodes[first], world.nodes[second]
    assert leading.broker is not None
    group_id = group_of(world).group_id
    leading.broker.parts.reassigner.tick(leading.broker.clock.now() + 1.0)  # its next look is more than a second away
    reassign(world, [first, second, spare])
    target_assignment = group_of(world).placement_version

    def heard() -> bool:
        groups = [world.brokers()[node_id].catalogue.group(group_id) for node_id in (second, spare)]
        return all(group is not None and group.placement_version == target_assignment for group in groups)

    world.run_until(heard, 1.0, "nobody hears of the first wish")
    for node_id in (second, spare):
        world.cut |= {(deciding.node_id, node_id), (node_id, deciding.node_id)}
    reassign(world, [first, second, third])
    assert replica_of(leading).configuration.version < target_assignment, "nothing has moved"
    settled(world)
    replica_of(leading).raft.transfer_leadership(NodeId(second))
    leading.broker.multi.touch(replica_of(leading))
    leading.pump()
    world.run_until(lambda: replica_of(late).leads, 2.0, "it is not handed over")
    world.run(2.0)
    assert replica_of(late).voters == tuple(sorted((first, second, third)))


@pytest.mark.sweep(quick=0)
def test_partitions_that_wait_for_an_operator_do_not_keep_others_from_healing() -> None:
    world = World(1, nodes=5, pace=FAST, groups_partitions=1)
    Admission(world)
    world.found()
    create_topic(world, "t", GROUPS_MAX + 1)
    world.run(1.0)
    assert world.nodes[3].broker is not None
    topics = world.nodes[3].broker.catalogue.topics
    reassign(world, *[[3, 1, 2]] * GROUPS_MAX, [3, 4, 1])
    world.run(1.0)
    world.run_until(lambda: all(one.settled for one in topics["t"].partitions), 20.0, "they do not settle")
    for node_id in (1, 2):
        world.nodes[node_id].crash()
        world.nodes[node_id].lose_disk()
    for node_id in (1, 2):
        world.nodes[node_id].start()
    world.run_until(lambda: len(topics["t"].partitions[-1].replicas) == 2, 20.0, "nobody is admitted again")
    world.run_until(lambda: len(topics["t"].partitions[-1].replicas) == 3, 20.0, "it is not filled up")
    assert {one.replicas for one in topics["t"].partitions[:-1]} == {(3,)}


@pytest.mark.sweep(quick=0)
def test_moves_that_are_led_keep_their_places_however_long_they_take(monkeypatch: pytest.MonkeyPatch) -> None:
    world, broker = with_more_partitions_than_move_at_once()
    drained = next(node_id for node_id in world.nodes if node_id != broker.node_id)
    reassign(world, *[[broker.node_id, drained]] * (GROUPS_MAX + 1))
    world.run_until(lambda: all(one.settled for one in broker.catalogue.topics["t"].partitions), 20.0, "unsettled")
    monkeypatch.setattr(Reassigner, "_report", lambda *_: None)
    drain(world, drained)
    world.run(2 * LEADERLESS_SECONDS)
    assert broker.catalogue.topics["t"].partitions[-1].settled


@pytest.mark.sweep(quick=0)
def test_a_node_that_dies_before_it_votes_on_the_metadata_can_be_removed() -> None:
    world = World(1, nodes=4, pace=FAST, groups_partitions=1)
    world.found()
    world.run(5.0)
    first = decider(world)
    assert first.broker is not None
    catalogue = first.broker.catalogue
    before = catalogue.voters
    (coming,) = world.nodes.keys() - set(before)
    leaving = next(voter for voter in before if voter != first.node_id)
    drain(world, leaving)
    world.run_until(lambda: coming in catalogue.voters, 5.0, "nobody takes the vote")
    world.nodes[coming].crash()
    world.run(15.0)
    drain(world, leaving, end=True)
    drain(world, coming)
    world.run_until(lambda: not catalogue.held_by(coming) and coming not in catalogue.voters, 20.0, "it is not emptied")
    answers: list[pb.RemoveNodeResponse] = []
    first.broker.parts.members.remove_node(pb.RemoveNodeRequest(node_id=coming), answers.append)
    first.pump()
    response: pb.RemoveNodeResponse = answer(world, answers)
    assert not response.HasField("error"), response.error
    assert catalogue.voters == before


def test_a_node_is_removed_only_once_the_metadata_group_goes_on_without_its_vote(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def move(reassigner: Reassigner, replica: Replica, *target_assignment: Any) -> bool:
        return replica.group_id != CLUSTER_GROUP_ID and move_at_once(reassigner, replica, *target_assignment)

    def remove() -> pb.RemoveNodeResponse:
        answers: list[pb.RemoveNodeResponse] = []
        broker.parts.members.remove_node(pb.RemoveNodeRequest(node_id=leaving), answers.append)
        first.pump()
        response: pb.RemoveNodeResponse = answer(world, answers)
        return response

    world = World(1, nodes=4, pace=FAST, groups_partitions=1)
    world.found()
    world.run(5.0)
    first = decider(world)
    assert first.broker is not None
    broker = first.broker
    leaving = next(voter for voter in broker.catalogue.voters if voter != first.node_id)
    move_at_once = Reassigner._move
    with monkeypatch.context() as slow:
        slow.setattr(Reassigner, "_move", move)
        drain(world, leaving)
        world.run_until(lambda: not broker.catalogue.held_by(leaving), 20.0, "it is not emptied")
        assert leaving not in broker.catalogue.voters
        refusal = remove().error
        assert refusal.code == pb.NOT_YET_AVAILABLE
        assert "still votes in the metadata group" in refusal.message
    world.run(5.0)
    assert not remove().HasField("error")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("to_a_holder", [False, True])
def test_a_partition_whose_only_destination_is_wiped_stays_with_a_node_that_has_it(to_a_holder: bool) -> None:
    world = world_of(4)
    Admission(world)
    settled(world)
    values = written(world, 0)
    holders = group_of(world).replicas
    target = next(
        node for node in world.nodes.values() if (node.node_id in holders) == to_a_holder and node is not decider(world)
    )
    target.crash()
    reassign(world, [target.node_id])
    target.lose_disk()
    target.start()
    settled(world, 60.0)
    assert hosts(world) == [leader(world).node_id]
    assert values_on(world, leader(world)) == values


def test_a_node_whose_disk_was_replaced_leads_its_share_again() -> None:
    world = World(1, pace=FAST, groups_partitions=1)
    Admission(world)
    world.found()
    create_topic(world, "t", 3)
    replaced = world.nodes[2]

    def led() -> list[int]:
        return [partition for partition in range(3) if replaced in leaders(world, partition)]

    world.run(2.0)
    (partition,) = led()
    replaced.crash()
    replaced.lose_disk()
    replaced.start()
    world.run_until(lambda: led() == [partition], 30.0, "it leads nothing")


def lose_rows(node: SimNode, group_id: int, families: Iterable[Family]) -> None:
    """Stop a node, and take these rows of a group from its database."""
    node.stop()
    for family in families:
        for key in [key for key in node.storage.keys(family) if group_of_key(key) == group_id]:
            node.storage.damage(family, key, None)


@pytest.mark.sweep(quick=0)
def test_a_replica_of_which_only_the_entries_are_left_reads_in_them_who_votes() -> None:
    world = world_of(4)
    settled(world)
    before = group_of(world).replicas
    (new,) = set(world.nodes) - set(before)
    reassign(world, [*before[:2], new])
    settled(world)
    node = world.nodes[new]
    lose_rows(node, group_of(world).group_id, (Family.META, Family.INDEX, Family.STATE))
    node.start()
    world.run(5.0)
    assert replica_of(node).counting
    assert replica_of(node).configuration == replica_of(leader(world)).configuration


@pytest.mark.sweep(quick=0)
def test_a_node_that_is_taken_back_before_it_has_left_gets_a_replica_where_it_has_none() -> None:
    world = world_of(4)
    settled(world)
    values, before = written(world, 0), group_of(world).replicas
    (new,) = set(world.nodes) - set(before)
    node = world.nodes[next(one for one in before if world.nodes[one] not in (leader(world), decider(world)))]
    world.nodes[new].hold_syncs()  # so the move does not end
    reassign(world, [*(one for one in before if one != node.node_id), new])
    world.run(0.5)
    lose_rows(node, group_of(world).group_id, Family)  # as by an entry that a recovery of __cluster has forgotten
    node.start()
    world.run(0.5)
    assert node.node_id not in hosts(world)
    reassign(world, before)
    world.nodes[new].release_syncs()
    world.run(5.0)
    assert values_on(world, node) == values


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("full", [False, True])
@pytest.mark.parametrize("drained", [False, True])
def test_a_node_keeps_its_copy_when_the_one_that_was_to_take_it_is_wiped_on_the_way(drained: bool, full: bool) -> None:
    world = world_of(4)
    Admission(world)
    settled(world)
    values, before = written(world, 0), group_of(world).replicas
    (new,) = (node for node in world.nodes.values() if node.node_id not in before)
    if new is decider(world):
        new.crash()
        world.run(1.0)
        new.start()
    world.run(1.0)
    leaving = next(one for one in before if world.nodes[one] is not decider(world))
    world.brokers()[leaving].gate.disk_full = "full" if full else None
    if drained:
        drain(world, leaving)
    else:
        reassign(world, [*(one for one in before if one != leaving), new.node_id])
    world.run_until(lambda: new.node_id in hosts(world), 5.0, "it does not begin to move")
    new.crash()
    new.lose_disk()
    new.start()
    group_id = group_of(world).group_id

    def done() -> bool:
        replicas = (broker.multi.replicas.get(group_id) for broker in world.brokers().values())
        assert sum(replica is not None and replica.counting for replica in replicas) >= len(before)
        group = group_of(world)
        return group.settled and (leaving in group.replicas) != drained

    world.run_until(done, 60.0, "it does not come to rest")
    world.run(0.5)
    assert [values_on(world, world.nodes[node_id]) for node_id in hosts(world)] == [values] * len(before)


@pytest.mark.sweep(quick=0)
def test_a_drained_voter_that_is_wiped_does_not_wait_for_one_that_has_died_before_it_could_take_its_place() -> None:
    world = World(1, nodes=4, pace=FAST, groups_partitions=1)
    Admission(world)
    world.found()
    world.run(2.0)
    first = decider(world)
    assert first.broker is not None
    catalogue = first.broker.catalogue
    (coming,) = world.nodes.keys() - set(catalogue.voters)
    leaving = world.nodes[next(voter for voter in catalogue.voters if voter != first.node_id)]
    world.nodes[coming].hold_syncs()  # or it may have its vote in the moment in which it is chosen
    drain(world, leaving.node_id)
    world.run_until(lambda: coming in catalogue.voters, 5.0, "nobody takes the vote")
    world.nodes[coming].crash()
    leaving.crash()
    world.run(3.0)
    assert not first.broker.cluster.has_parted_from(leaving.node_id), "it may come back with its vote"
    leaving.lose_disk()
    leaving.start()
    world.run_until(lambda: leaving.running, 20.0, "it is not taken in")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("wiped", [False, True])
def test_another_is_chosen_when_the_node_dies_that_was_to_vote_alone(wiped: bool) -> None:
    world = World(1, nodes=3, pace=FAST, groups_partitions=1)
    Admission(world)
    world.found()
    world.run(2.0)
    first = decider(world)
    assert first.broker is not None
    catalogue = first.broker.catalogue
    drain(world, first.node_id)
    world.run_until(lambda: len(catalogue.voters) == 1, 5.0, "nobody takes the vote")
    chosen = world.nodes[catalogue.voters[0]]
    chosen.crash()
    if wiped:
        chosen.lose_disk()
        chosen.start()
    (other,) = (broker for broker in world.brokers().values() if broker is not first.broker)
    world.run_until(lambda: other.cluster.has_parted_from(chosen.node_id), 20.0, "all waits for the dead one")
    world.run_until(lambda: other.cluster.decides and chosen.running == wiped, 20.0, "it does not go on")


@pytest.mark.sweep(quick=0)
def test_the_metadata_is_not_left_to_three_voters_of_which_two_have_just_fallen_silent() -> None:
    """After seed 1182. For most of a second nobody misses them, and they seem to have caught up."""
    world = World(1, nodes=5, groups_partitions=1)
    world.found()
    world.run(5.0)
    first = decider(world)
    assert first.broker is not None
    *silent, _, drained = others(world, first)
    for node in silent:
        node.pause()
    with without_surveys(world):
        drain(world, drained.node_id)
    world.run(5.0)
    assert {node.node_id for node in silent} < set(first.broker.catalogue.voters), "the scene needs them chosen"
    assert first.broker.cluster.takes_requests, "three of five are there, and decide nothing"

    for node in silent:
        node.resume()
    cluster = first.broker.multi.replicas[CLUSTER_GROUP_ID]
    world.run_until(lambda: drained.node_id not in cluster.voters, 20.0, "the drained node keeps its vote")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("idle_seconds", [0.0, 10.0])
def test_a_partition_is_not_left_to_three_replicas_of_which_two_have_just_fallen_silent(idle_seconds: float) -> None:
    world = World(1, nodes=5, groups_partitions=1)
    world.found()
    create_topic(world, "t", 1)
    settled(world)
    reassign(world, world.nodes)
    settled(world)
    values = written(world, 0)
    world.run(idle_seconds)
    first = leader(world)
    silent = [node for node in others(world, first) if node is not decider(world)][:2]
    for node in silent:
        node.pause()
    wanted = sorted(node.node_id for node in (first, *silent))
    with without_surveys(world):
        reassign(world, wanted)
    world.run(5.0)
    assert len(replica_of(first).voters) == 5, "three of five are there, and take no records"
    values += written(world, 5)

    for node in silent:
        node.resume()
    settled(world)
    assert hosts(world) == wanted
    assert all(values_on(world, world.nodes[node_id]) == values for node_id in wanted)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("deciding", [False, True])
def test_moves_to_a_node_whose_syncs_hang_do_not_keep_others_from_moving(deciding: bool) -> None:
    world = World(1, nodes=5, groups_partitions=1)
    world.found()
    create_topic(world, "t", GROUPS_MAX + 1)
    world.run(5.0)
    first = decider(world)
    assert first.broker is not None
    topics = others(world, first)[0].broker.catalogue.topics
    second, third, drained, last = (node_id for node_id in world.nodes if node_id != first.node_id)
    hanging, sound = (first.node_id, last) if deciding else (last, first.node_id)
    reassign(world, *[[second, third]] * GROUPS_MAX, [second, third, drained])
    world.run_until(lambda: all(one.settled for one in topics["t"].partitions), 20.0, "they do not settle")
    for broker in world.brokers().values():
        broker.parts.scheduler._is_led = lambda _: True  # as a coordination plane would tell it
    world.nodes[hanging].hold_syncs()
    reassign(world, *[[second, third, hanging]] * GROUPS_MAX)
    drain(world, drained)
    world.run_until(lambda: drained not in topics["t"].partitions[-1].holders, 90.0, "it is held up")
    assert topics["t"].partitions[-1].holders == {second, third, sound}
    assert not any(one.settled for one in topics["t"].partitions[:-1])
    assert decider(world).node_id != hanging
    (told,) = (one for one in decider(world).broker.parts.findings.look() if one.subject == f"node {hanging}")
    assert told.severity == pb.WARNING
    assert told.message.endswith(f"and {GROUPS_MAX - 3} more")
    assert "check its disk" in told.fix

    world.nodes[hanging].release_syncs()
    world.run_until(lambda: all(one.settled for one in topics["t"].partitions), 20.0, "they do not settle")
    assert decider(world).broker.context.health.unfit() == set()
