"""When a majority is gone for good, an operator lets a group go on from what one replica has."""

from functools import partial

import pytest

from quorumlog.chaos.sim.clients.producers import SimProducer
from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.failures import SeededBug
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.node.broker.controller.reassignment import Reassigner
from quorumlog.node.broker.core.peers.liveness import GONE_SECONDS
from quorumlog.node.broker.repair.unsafe_recovery import IDS_SKIPPED_MIN
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.storage.datadir.votes import VOTES_NAME
from quorumlog.node.storage.kv.interface import Family, RecoveryMode
from quorumlog.node.storage.kv.keys import MetaRow, group_range, index_of_log_key, meta_key, state_key
from quorumlog.node.storage.log.entry import payload_of
from quorumlog.node.util.state_machine import UnknownCommand
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.epochs import RECOVERED_TERMS
from quorumlog.raft import EntryKind, LogIndex
from tests.simulation.helpers.disks import flip, lose_database, lose_snapshots, short_log_of_one
from tests.simulation.helpers.moving import ask_to_reassign, decider, group_of, hosts, reassign, settled
from tests.simulation.helpers.recovering import (
    admitted,
    allocate,
    go_on_from,
    left_alone,
    moved_unknown_to,
    recover,
    recovered,
    settled_unknown_to_one,
    survivor_that_lacks,
    with_a_stray,
)
from tests.simulation.scenes import (
    CALM,
    acked,
    answer,
    batch,
    fetch,
    fetched,
    find_replica,
    founded,
    leader,
    leaders,
    others,
    produce,
    replica_of,
    restart,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

SMALL = partial(World, groups_partitions=1)
"""Raft groups do not sleep beside a dead node, so each one of `__groups` costs time here."""


def larger_world(nodes: int) -> World:
    """A cluster with a topic `t`, at the usual tick: its scenarios mostly wait."""
    world, _ = with_topic(pace=Pace(), make=partial(SMALL, nodes=nodes))
    return world


def reunited(world: World) -> None:
    """Wait until all three nodes vote again in the topic's group and in the metadata group."""

    def votes(node: SimNode) -> bool:
        assert node.broker is not None
        replicas = find_replica(node), node.broker.multi.replicas.get(CLUSTER_GROUP_ID)
        return all(replica is not None and replica.counting and len(replica.voters) == 3 for replica in replicas)

    world.run_until(lambda: all(map(votes, world.nodes.values())), 20.0, "the groups do not spread again")
    world.run(2.0)


def test_it_is_told_first_what_may_be_gone() -> None:
    world, survivor = left_alone(pace=CALM)
    (told,) = recover(survivor, "t", accept_loss=False)
    assert told.from_node_id == survivor.node_id
    assert told.first_offset_in_doubt == 2
    world.run(3.0)
    assert not leaders(world), "nothing was done"


@pytest.mark.parametrize("error", [SeededBug, UnknownCommand])
def test_a_stopped_replica_is_no_source_until_it_runs_again(error, monkeypatch) -> None:
    def fail(*_):
        raise error("seeded")

    world, _ = with_topic(make=SMALL)
    survivor = others(world, leader(world))[0]
    machine = replica_of(survivor).machine
    apply = type(machine).apply
    monkeypatch.setattr(type(machine), "apply", lambda one, *entry: fail() if one is machine else apply(one, *entry))
    acked(world, produce(leader(world), batch([b"a", b"b"])))
    world.run_until(lambda: replica_of(survivor).stopped is not None, 5.0, "it did not stop")
    for one in others(world, survivor):
        one.crash()
    world.run(3.0)
    (told,) = recover(survivor, "t", accept_loss=True)
    assert (told.error.code, replica_of(survivor).stopped in told.error.message) == (pb.INVALID_REQUEST, True)
    go_on_from(world, survivor)
    recovered(world, survivor, "t")
    assert values_on(world, survivor) == [b"a", b"b"]


def test_a_replica_tells_the_term_of_its_last_entry_for_the_choice_among_several() -> None:
    _, survivor = left_alone(pace=CALM)
    assert survivor.broker is not None
    (told,) = (one for one in survivor.broker.parts.reporting.status().replicas if one.topic == "t")
    assert told.last_term == replica_of(survivor).log.term(LogIndex(told.last_index)) != 0


@pytest.mark.parametrize("in_flight", [False, True])
def test_a_producer_goes_on_although_some_of_its_records_were_given_up(in_flight: bool) -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    producer = SimProducer(world)

    def send(*values: bytes) -> None:
        for value in values:
            producer.send("t", 0, value)
            world.run_until(lambda: producer.settled, 30.0, f"{value!r} has no outcome")

    send(b"a")
    world.run(0.5)
    survivor = others(world, leader(world))[0]
    survivor.crash()
    send(b"b", b"c")
    for node in others(world, survivor):
        node.crash()
    if in_flight:
        producer.send("t", 0, b"d")
    world.run(1.0)
    survivor.start()
    world.run(3.0)
    recovered(world, survivor, "__cluster")
    recovered(world, survivor, "t")
    send(b"e")
    assert all(sent.acked for sent in producer.sent)
    assert values_on(world, survivor) == ([b"a", b"d", b"e"] if in_flight else [b"a", b"e"])


def test_a_group_goes_on_from_one_replica_and_spreads_again() -> None:
    world, survivor = left_alone(pace=CALM)
    recovered(world, survivor, "__cluster")
    for partition in range(16):
        recovered(world, survivor, "__groups", partition)
    recovered(world, survivor, "t")
    assert leader(world) is survivor
    result = acked(world, produce(survivor, batch([b"c"])))
    assert result.base_offset == 2
    control = [entry for entry in entries(survivor) if b"recovered" in entry]
    assert len(control) == 1, "the log itself says what has happened"

    # The others come back: they had voted for a configuration of three, and take over what is there now.
    for one in others(world, survivor):
        one.start()
    world.run(10.0)
    for one in world.nodes.values():
        assert values_on(world, one) == [b"a", b"b", b"c"]
        assert replica_of(one).counting
        assert set(replica_of(one).voters) == {1, 2, 3}
    survivor.crash()
    acked(world, produce(leader(world), batch([b"d"])))


def recovered_beside_two_that_are_down() -> tuple[World, SimNode, SimNode, SimNode]:
    """Of five nodes: the one that a partition goes on from, and its two others."""
    world = larger_world(5)
    settled(world)
    node, back, gone = (world.nodes[node_id] for node_id in group_of(world).replicas)
    back.crash()
    gone.crash()
    world.run(3.0)
    recovered(world, node, "t")
    return world, node, back, gone


def test_whoever_comes_back_to_a_recovered_group_votes_although_another_is_still_down() -> None:
    world, node, back, gone = recovered_beside_two_that_are_down()
    back.start()
    world.run_until(lambda: back.node_id in replica_of(node).voters, 10.0, "one disk takes records alone")
    world.run(1.0)
    back.hold_syncs()
    results = produce(leader(world), batch([b"a"]))
    world.run(1.0)
    assert not results or results[0].HasField("error")
    back.release_syncs()
    gone.start()
    world.run_until(lambda: len(replica_of(node).voters) == 3, 10.0, "it does not spread")


def test_whoever_comes_back_to_a_recovered_group_votes_although_another_is_full() -> None:
    world = larger_world(5)
    settled(world)
    node, back, full = (world.nodes[node_id] for node_id in group_of(world).replicas)
    back.crash()
    lose_database(full)
    world.run(3.0)
    assert full.broker is not None
    full.broker.gate.disk_full = "made to be full"
    world.run(2.0)
    recovered(world, node, "t")
    back.start()
    world.run_until(lambda: back.node_id in replica_of(node).voters, 10.0, "one disk takes records alone")
    assert full.node_id not in replica_of(node).members


def test_the_doctor_tells_of_a_recovered_group_that_takes_records_on_fewer_disks() -> None:
    world, node, back, gone = recovered_beside_two_that_are_down()
    assert node.broker is not None
    (told,) = (one for one in node.broker.parts.findings.look() if "fewer voters" in one.message)
    assert told.severity == pb.WARNING
    assert told.message.endswith("t partition 0 (1 of 3)")
    back.start()
    gone.start()
    world.run(10.0)
    assert not any("fewer voters" in one.message for one in node.broker.parts.findings.look())


def test_the_metadata_group_and_a_partition_are_recovered_in_one_turn() -> None:
    world, survivor = left_alone(pace=CALM)
    answers = [recover(survivor, topic, accept_loss=True) for topic in ("__cluster", "t")]
    assert not any(answer(world, one).HasField("error") for one in answers)
    assert leader(world) is survivor
    assert values_on(world, survivor) == [b"a", b"b"]


def test_a_topic_that_is_made_right_after_a_recovery_goes_where_it_can_be_led() -> None:
    world, _ = with_topic(make=SMALL)
    survivor = world.nodes[1]
    go_on_from(world, survivor)
    world.run(1.0)  # the others are learners again, and not yet silent for longer than a restart takes
    create_topic(world, "later", 3, replicas=1)
    assert {leader(world, partition, "later") for partition in range(3)} == {survivor}


@pytest.mark.parametrize("lost", [1, 40])
def test_whoever_has_what_was_given_up_takes_over_what_the_group_went_on_with(lost: int) -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    acked(world, produce(leader(world), batch([b"a"])))
    survivor = survivor_that_lacks(world, lost)
    acked(world, produce(survivor, batch([b"new"])))
    for one in others(world, survivor):
        one.start()
    reunited(world)
    for one in world.nodes.values():
        assert values_on(world, one) == [b"a", b"new"]
        assert set(replica_of(one).voters) == {1, 2, 3}
        assert replica_of(one).counting
    assert len({broker.catalogue.digest() for broker in world.brokers().values()}) == 1
    create_topic(world, "later", 1)
    survivor.crash()
    acked(world, produce(leader(world), batch([b"later"])))
    acked(world, produce(leader(world, topic="later"), batch([b"later"]), topic="later"))


@pytest.mark.sweep(quick=0)
def test_no_state_of_what_was_given_up_comes_back_with_a_salvage() -> None:
    """The table that is lost had said that it is deleted."""
    world, _ = with_topic(make=SMALL, pace=CALM)
    survivor = survivor_that_lacks(world, 3)
    one = others(world, survivor)[0]
    one.start()
    group_id = replica_of(one).group_id
    one.stop()  # with a state of the old history
    old = {key: one.storage.peek(Family.STATE, key) for key in one.storage.keys(Family.STATE)}
    for _ in range(20):
        acked(world, produce(survivor, batch([b"new", b"er"])))
    for node in others(world, survivor):
        node.start()
    reunited(world)
    one.crash()
    lose_snapshots(one, group_id)
    for key, value in old.items():
        one.storage.damage(Family.STATE, key, value)
    one.database.refusing = frozenset(RecoveryMode)
    one.start()
    reunited(world)
    assert values_on(world, one) == [b"new", b"er"] * 20
    assert len({broker.catalogue.digest() for broker in world.brokers().values()}) == 1


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("made", [0, 40])
def test_whoever_has_what_was_given_up_takes_over_a_log_that_was_cut_since(made: int) -> None:
    """It has an entry where that log begins now, or has none there."""
    world, _ = with_topic(make=SMALL, pace=CALM)
    survivor = survivor_that_lacks(world, 20)
    for number in range(made):
        create_topic(world, f"new{number}", 1, replicas=1)
    survivor.stop()  # with a state at its last entry
    survivor.start()
    assert survivor.broker is not None
    cluster = survivor.broker.multi.replicas[CLUSTER_GROUP_ID]
    world.run_until(lambda: cluster.log.first_index() > 1, 10.0, "its log is not cut")
    for number in range(40):
        create_topic(world, f"later{number}", 1, replicas=1)
    for one in others(world, survivor):
        one.start()
    world.run_until(lambda: len(cluster.voters) == 3, 30.0, "the group stays on one disk")
    world.run(3.0)
    assert len({broker.catalogue.digest() for broker in world.brokers().values()}) == 1


def test_voters_left_behind_elect_nobody_once_they_have_heard_of_the_recovery() -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    survivor = survivor_that_lacks(world, 1)
    acked(world, produce(survivor, batch([b"new"])))
    left_behind = others(world, survivor)
    for one in left_behind:
        one.start()
    world.run_until(lambda: any(replica_of(one).raft.term > RECOVERED_TERMS for one in left_behind), 5.0, "unheard")
    survivor.crash()
    world.run(10.0)
    assert not leaders(world)
    survivor.start()
    reunited(world)
    for one in world.nodes.values():
        assert values_on(world, one) == [b"new"]
        assert set(replica_of(one).voters) == {1, 2, 3}


@pytest.mark.sweep(quick=0)
def test_whoever_has_an_entry_of_a_recovered_group_knows_who_votes() -> None:
    world, survivor = left_alone(pace=CALM)
    recovered(world, survivor, "__cluster")
    recovered(world, survivor, "t")
    for _ in range(4):  # as much as takes several messages
        acked(world, produce(survivor, batch([bytes(700_000)])))
    left_behind = others(world, survivor)
    for one in left_behind:
        one.start()
    logs = [replica_of(one).log for one in left_behind]
    world.run_until(lambda: any((log.term(log.last_index()) or 0) > RECOVERED_TERMS for log in logs), 5.0, "no entry")
    survivor.crash()
    world.run(10.0)
    assert not leaders(world)


def test_what_voters_took_without_having_heard_of_the_recovery_is_given_up() -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    survivor = survivor_that_lacks(world, 1)
    acked(world, produce(survivor, batch([b"new"])))
    survivor.crash()
    for one in others(world, survivor):
        one.start()
    acked(world, produce(leader(world), batch([b"old"])))
    survivor.start()
    reunited(world)
    for one in world.nodes.values():
        assert values_on(world, one) == [b"new"]
        assert set(replica_of(one).voters) == {1, 2, 3}


@pytest.mark.parametrize("folded", [False, True])
def test_a_group_goes_on_from_before_an_entry_that_nobody_can_mend(folded: bool) -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    survivor = others(world, leader(world))[0]
    for value in (b"a", b"b", b"c"):
        acked(world, produce(leader(world), batch([value])))
    world.run(0.5)
    bad = [replica_of(survivor).log.last_index()]
    if folded:
        # The entry before is damaged too, but the state goes as far.
        survivor.stop()
        survivor.start()
        bad.append(LogIndex(bad[0] + 1))
        for value in (b"d", b"e"):
            acked(world, produce(leader(world), batch([value])))
        world.run(0.5)
    group_id = replica_of(survivor).group_id
    for one in world.nodes.values():
        one.crash()
    for index in bad:
        flip(survivor, group_id, index)
    survivor.start()
    world.run(3.0)
    recovered(world, survivor, "__cluster")
    (told,) = recover(survivor, "t", accept_loss=False)
    assert told.last_index == replica_of(survivor).raft.applied
    offset = recovered(world, survivor, "t").first_offset_in_doubt
    assert offset == told.first_offset_in_doubt == (3 if folded else 2)
    assert told.damaged_entries == (1 if folded else 0), "of those that it goes on with"
    assert acked(world, produce(survivor, batch([b"new"]))).base_offset == offset


def test_no_state_is_left_of_what_a_recovery_cuts_off() -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    acked(world, produce(leader(world), batch([b"a"])))
    acked(world, produce(leader(world), batch([b"b"])))
    world.run(0.5)
    survivor = others(world, leader(world))[0]
    group_id, last = replica_of(survivor).group_id, replica_of(survivor).log.last_index()
    survivor.stop()  # with a state at its last entry
    survivor.start()
    for one in world.nodes.values():
        one.crash()
    assert survivor.database.storage is not None
    survivor.database.storage.damage(Family.STATE, state_key(group_id, last), b"?")
    flip(survivor, group_id, last - 1)
    survivor.start()
    world.run(3.0)
    recovered(world, survivor, "__cluster")
    recovered(world, survivor, "t")
    stored = survivor.database.storage.scan(Family.STATE, *group_range(group_id))
    assert [index_of_log_key(key) for key, _ in stored] == [last - 2]


def test_a_metadata_group_that_lost_its_end_makes_topics_that_can_be_led() -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    survivor = others(world, leader(world))[0]
    world.run(0.5)
    assert survivor.broker is not None
    end = survivor.broker.multi.replicas[CLUSTER_GROUP_ID].raft.last_index
    for number in range(10):
        create_topic(world, f"lost{number}", 1)
    for one in world.nodes.values():
        one.crash()
    flip(survivor, CLUSTER_GROUP_ID, end + 1)
    survivor.start()
    world.run(3.0)
    recovered(world, survivor, "__cluster")
    create_topic(world, "later", 1, replicas=1)
    leader(world, topic="later")


def entries(node: SimNode) -> list[bytes]:
    """The control entries of the topic's log, each named by what it holds."""
    log = replica_of(node).log
    found = []
    for index in range(log.first_index(), log.last_index() + 1):
        (entry,) = log.entries(LogIndex(index), LogIndex(index), 1)
        if entry.kind is EntryKind.CONTROL:
            control = internal_pb2.ControlRecord.FromString(payload_of(entry.data))
            found.append((control.WhichOneof("control") or "").encode())
    return found


def test_a_recovered_metadata_group_gives_out_no_id_again() -> None:
    world, survivor = left_alone(pace=CALM)
    assert survivor.broker is not None
    before = survivor.broker.catalogue.next_group_id
    recovered(world, survivor, "__cluster")
    assert survivor.broker.catalogue.next_group_id > before + IDS_SKIPPED_MIN
    for one in others(world, survivor):
        one.start()
    world.run(5.0)
    create_topic(world, "later", 1)


def test_what_a_recovered_metadata_group_tells_is_newer_than_what_clients_know() -> None:
    world, survivor = left_alone(pace=CALM)
    assert survivor.broker is not None
    known = survivor.broker.catalogue.catalogue_version
    recovered(world, survivor, "__cluster")
    assert survivor.broker.catalogue.catalogue_version > known + IDS_SKIPPED_MIN


def test_a_recovered_group_that_stops_before_it_leads_still_says_so_in_its_log() -> None:
    world, survivor = left_alone(pace=CALM)
    assert survivor.broker is not None
    before = survivor.broker.catalogue.next_group_id
    replicas, group_ids = survivor.broker.multi.replicas, {CLUSTER_GROUP_ID, replica_of(survivor).group_id}
    for topic in ("__cluster", "t"):
        recover(survivor, topic, accept_loss=True)
    world.run_until(lambda: group_ids <= replicas.keys(), 5.0, "not written")
    assert not any(replicas[group_id].leads for group_id in group_ids)
    survivor.stop()
    survivor.start()
    assert leader(world) is survivor
    cluster = survivor.broker.cluster
    world.run_until(lambda: cluster.takes_requests, 5.0, "nobody decides")
    assert survivor.broker.catalogue.next_group_id > before + IDS_SKIPPED_MIN
    assert entries(survivor).count(b"recovered") == 1


def test_whoever_asks_a_recovered_metadata_group_at_once_gets_no_id_again() -> None:
    world, survivor = left_alone(pace=CALM)
    assert survivor.broker is not None
    recover(survivor, "__cluster", accept_loss=True)
    cluster = survivor.broker.cluster
    world.run_until(lambda: cluster.takes_requests, 5.0, "nobody decides")
    answers: list[pb.InitProducerResponse] = []
    survivor.broker.context.producer_ids.init_producer(answers.append)
    survivor.pump()
    assert answer(world, answers).producer_id > IDS_SKIPPED_MIN


def test_a_recovered_metadata_group_is_the_same_everywhere() -> None:
    world, survivor = left_alone(producer_ids=1000, pace=CALM)
    recovered(world, survivor, "__cluster")
    for one in others(world, survivor):
        one.start()
    world.run(10.0)
    catalogues = [broker.catalogue for broker in world.brokers().values()]
    assert all(one.next_producer_id > 1 + 1000 + IDS_SKIPPED_MIN for one in catalogues)
    assert len({one.digest() for one in catalogues}) == 1


def test_a_group_that_has_a_leader_is_left_alone() -> None:
    world, _ = with_topic(make=SMALL)
    node = leader(world)
    (told,) = recover(others(world, node)[0], "t", accept_loss=True)
    assert told.error.code == pb.INVALID_REQUEST
    assert f"is led by node {node.node_id}" in told.error.message
    (told,) = recover(node, "nowhere", accept_loss=True)
    assert "has no data for topic 'nowhere' partition 0" in told.error.message


def test_a_replica_with_damage_among_what_it_has_applied_goes_on_by_its_state() -> None:
    world, survivor = left_alone(pace=CALM)
    replica = replica_of(survivor)
    flip(survivor, replica.group_id, replica.raft.applied - 1)
    recovered(world, survivor, "__cluster")
    recovered(world, survivor, "t")
    assert leader(world) is survivor
    acked(world, produce(survivor, batch([b"c"])))


def test_the_only_replica_of_a_trimmed_log_is_recovered_from_what_was_salvaged_without_folds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, node = short_log_of_one(monkeypatch, 40)
    world.run(2.0)
    replica = replica_of(node)
    assert replica.partition is not None
    start = replica.partition.log_start_offset
    values = values_on(world, node, start=start)
    node.crash()
    lose_snapshots(node, replica.group_id)
    node.database.refusing = frozenset(RecoveryMode)
    node.start()
    world.run(3.0)
    assert not replica_of(node).counting
    recovered(world, node, "t")
    assert leader(world) is node
    assert values_on(world, node, start=start) == values


def begins_cluster_anew(node: SimNode) -> bool:
    """Whether it has given up its log of `__cluster`, and does not count there yet."""
    assert node.broker is not None
    replica = node.broker.multi.replicas.get(CLUSTER_GROUP_ID)
    return replica is not None and not replica.counting


@pytest.mark.parametrize("restarted", [False, True])
def test_a_topic_that_was_made_before_the_others_are_back_is_led(restarted: bool) -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    survivor = survivor_that_lacks(world, 1)
    create_topic(world, "later", 1)
    for one in others(world, survivor):
        one.start()
        if restarted:
            world.run_until(partial(begins_cluster_anew, one), 5.0, "it has not given up its log")
            restart(world, one)
    acked(world, produce(leader(world, topic="later"), batch([b"later"]), topic="later"))


def test_a_group_may_be_recovered_while_its_replicas_are_to_move() -> None:
    world = larger_world(5)
    settled(world)
    survivor, *gone = group_of(world).replicas
    for node_id in gone:
        world.nodes[node_id].crash()
    world.run(3.0)
    ask_to_reassign(world, [survivor, *(world.nodes.keys() - {survivor, *gone})])
    recovered(world, world.nodes[survivor], "t")
    settled(world)


def test_nodes_keep_what_a_group_lives_on_though_the_recovered_catalogue_has_it_elsewhere() -> None:
    world = larger_world(6)
    settled(world)
    before = group_of(world).replicas
    world.nodes[before[0]].crash()
    now = moved_unknown_to(world, world.nodes[before[0]], before)
    for node_id in before[1:]:
        world.nodes[node_id].start()
    world.run(10.0)
    reassign(world, before[:2])  # the second wish that is the first one after the birth
    for one in now:
        one.start()
    settled(world)
    assert values_on(world, leader(world)) == [b"a"]


@pytest.mark.sweep(quick=0)
def test_nodes_keep_it_over_restarts_while_it_moves_back() -> None:
    world = larger_world(6)
    settled(world)
    before = group_of(world).replicas
    world.nodes[before[0]].crash()
    now = moved_unknown_to(world, world.nodes[before[0]], before)
    for one in now:
        one.start()
    world.run(10.0)
    for one in now:
        restart(world, one)
        world.run(5.0)
    for node_id in before[1:]:
        world.nodes[node_id].start()
    world.run(20.0)
    assert values_on(world, leader(world)) == [b"a"]


@pytest.mark.sweep(quick=0)
def test_nodes_keep_it_where_the_recovered_catalogue_has_not_heard_that_it_settled_once() -> None:
    world = World(1, nodes=6, groups_partitions=1)
    behind, before = settled_unknown_to_one(world)
    for one in moved_unknown_to(world, behind, before):
        one.start()
    world.run(10.0)
    for node_id in before:
        if node_id != behind.node_id:
            world.nodes[node_id].start()
    world.run(20.0)
    assert values_on(world, leader(world)) == [b"a"]


@pytest.mark.sweep(quick=0)
def test_a_group_heals_that_was_moved_and_whose_recovered_catalogue_waits_for_its_birth_on_wiped_nodes() -> None:
    world = World(1, nodes=6, groups_partitions=1)
    Admission(world)
    behind, before = settled_unknown_to_one(world)
    moved_unknown_to(world, behind, before)
    for node_id in sorted(set(before) - {behind.node_id})[:2]:
        world.nodes[node_id].lose_disk()
    world.start_all()
    world.run(10.0)
    settled(world, 30.0)
    assert [values_on(world, world.nodes[node_id]) for node_id in group_of(world).replicas] == [[b"a"]] * 3


@pytest.mark.sweep(quick=0)
def test_a_replica_of_a_wish_that_is_forgotten_goes_where_its_group_was_recovered_without_it() -> None:
    world = larger_world(4)
    settled(world)
    before = group_of(world).replicas
    behind, *gone = before
    (new,) = world.nodes.keys() - set(before)
    world.nodes[behind].crash()
    world.run(1.0)
    reassign(world, [new, *gone])
    settled(world)
    for node_id in (new, *gone):
        world.nodes[node_id].crash()
    world.nodes[behind].start()
    world.run(3.0)
    recovered(world, world.nodes[behind], "__cluster")
    recovered(world, world.nodes[behind], "t")
    for node_id in (new, *gone):
        world.nodes[node_id].start()
    world.run(20.0)
    restart(world, world.nodes[new])
    world.run(20.0)
    assert sorted(hosts(world)) == sorted(before)


def test_a_replica_that_was_recovered_outlives_a_restart_wherever_the_recovered_catalogue_has_the_group() -> None:
    world = larger_world(6)
    settled(world)
    before = group_of(world).replicas
    world.nodes[before[0]].crash()
    last, *_ = moved_unknown_to(world, world.nodes[before[0]], before)
    last.start()
    world.run(5.0)
    recovered(world, last, "t")
    restart(world, last)
    world.run(5.0)
    assert values_on(world, last) == [b"a"]


@pytest.mark.sweep(quick=0)
def test_a_learner_goes_on_with_the_group_though_its_leader_died_without_a_word(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Reassigner, "_promote_one", lambda *_: None)  # its leader dies before that
    world, survivor = left_alone(pace=CALM)
    recovered(world, survivor, "__cluster")
    recovered(world, survivor, "t")
    learner = others(world, survivor)[0]
    learner.start()
    world.run(5.0)
    assert learner.node_id in replica_of(survivor).configuration.learners
    survivor.crash()
    world.run(5.0)
    recovered(world, learner, "t")
    assert values_on(world, learner) == [b"a", b"b"]


def test_the_power_may_go_before_a_recovery_is_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    world, survivor = left_alone(pace=CALM)
    survivor.hold_syncs()
    recover(survivor, "t", accept_loss=True)
    world.run(1.0)
    survivor.files.finish_sync(survivor.files.begin_sync(VOTES_NAME))  # only the database's sync takes so long
    monkeypatch.setattr(world.rng, "randint", lambda low, _: low)  # nothing is left of what was not synced
    survivor.crash()
    monkeypatch.undo()
    survivor.sync_held = False
    for one in world.nodes.values():
        one.start()
    assert values_on(world, leader(world)) == [b"a", b"b"], "the group is whole, as if nobody had asked"


def test_what_was_carried_out_of_the_old_catalogue_is_not_taken_for_the_new_one() -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    survivor = others(world, decider(world))[0]
    world.run(1.0)
    survivor.crash()
    world.run(1.0)
    allocate(world, decider(world), 1, times=20)  # the new log will be shorter
    world.run(1.0)
    acked(world, produce(leader(world), batch([b"a"])))  # what is known to be committed is written with it
    for one in others(world, survivor):
        one.crash()
    survivor.start()
    world.run(3.0)
    recovered(world, survivor, "__cluster")
    create_topic(world, "later", 1)
    for one in others(world, survivor):
        one.start()
    leader(world, topic="later")


def test_the_only_replica_of_a_partition_goes_on_behind_an_entry_that_nobody_can_mend() -> None:
    world = founded(make=SMALL, pace=CALM)
    create_topic(world, "t", 1, replicas=1)
    node = leader(world)
    for number in range(12):
        acked(world, produce(node, batch([b"%d" % number])))
    group_id = replica_of(node).group_id
    node.crash()
    flip(node, group_id, 8)
    node.start()
    world.run(5.0)
    assert not leaders(world), "it could take no records"
    first_in_doubt = recovered(world, node, "t").first_offset_in_doubt
    assert acked(world, produce(leader(world), batch([b"more"]))).base_offset == first_in_doubt


def test_nothing_is_recovered_from_a_metadata_group_that_holds_nothing() -> None:
    world, survivor = left_alone(pace=CALM)
    survivor.crash()
    assert survivor.database.storage is not None
    for row in (MetaRow.PREFIX, MetaRow.LAST):
        survivor.database.storage.damage(Family.META, meta_key(CLUSTER_GROUP_ID, row), b"?")
    survivor.start()
    world.run(3.0)
    (told,) = recover(survivor, "__cluster", accept_loss=True)
    assert "has no data for topic '__cluster'" in told.error.message


@pytest.mark.sweep(quick=0)
def test_a_group_recovered_before_it_had_settled_once_gets_other_replicas() -> None:
    world = World(1, nodes=5, groups_partitions=1)
    Admission(world)
    world.found()
    world.run(5.0)
    create_topic(world, "t", 1)
    survivor, *gone = (world.nodes[node_id] for node_id in group_of(world).replicas)
    assert not group_of(world).settled
    for one in gone:
        one.crash()
        one.lose_disk()
    world.run(5.0)
    for one in gone:
        one.start()
    world.run(20.0)
    assert survivor.node_id in group_of(world).replicas
    recovered(world, survivor, "t")
    world.run_until(lambda: len(replica_of(survivor).voters) == 3, 60.0, "it keeps one voter")


def test_a_learner_of_a_wish_that_is_forgotten_goes() -> None:
    world = larger_world(3)
    settled(world)
    reassign(world, [1, 2])
    settled(world)
    one, two, three = world.nodes.values()
    three.crash()
    world.run(3.0)
    reassign(world, [2, 3])
    world.run(2.0)
    assert replica_of(leader(world)).configuration.learners == (3,)
    one.crash()
    two.crash()
    three.start()
    world.run(3.0)
    recovered(world, three, "__cluster")
    one.start()
    two.start()
    world.run(20.0)
    assert sorted(group_of(world).replicas) == [1, 2]
    assert replica_of(leader(world)).configuration.learners == ()


def with_a_forgotten_topic() -> tuple[World, SimNode, int]:
    """A node with a replica of the topic `late`, which the recovered catalogue has never heard of, and its group."""
    world = founded(make=SMALL, pace=CALM)
    world.run(1.0)
    node = decider(world)
    behind = others(world, node)[0]
    behind.crash()
    allocate(world, node, 1, times=50)  # the log that is given up is by far the longer one
    create_topic(world, "late", 1)
    world.run(1.0)
    group_id = replica_of(node, topic="late").group_id
    for one in others(world, behind):
        one.crash()
    behind.start()
    world.run(3.0)
    recovered(world, behind, "__cluster")
    world.start_all()
    world.run(10.0)
    return world, node, group_id


@pytest.mark.sweep(quick=0)
def test_a_replica_of_a_forgotten_topic_goes_at_the_next_start() -> None:
    _, node, group_id = with_a_forgotten_topic()
    node.stop()
    node.start()
    assert node.broker is not None
    assert group_id not in node.broker.multi.replicas


def test_a_replica_of_a_forgotten_topic_is_not_recovered_in_the_place_of_a_later_one_of_its_name() -> None:
    world, node, _ = with_a_forgotten_topic()
    create_topic(world, "late", 1)
    acked(world, produce(leader(world, topic="late"), batch([b"a"]), topic="late"))
    world.run(0.5)
    for one in others(world, node):
        one.crash()
    world.run(3.0)
    assert recovered(world, node, "late").first_offset_in_doubt == 1
    assert replica_of(node, topic="late").leads


def test_the_metadata_group_is_not_recovered_from_a_replica_that_ends_before_its_own_admission() -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    Admission(world)
    node = others(world, decider(world))[0]
    node.crash()
    node.lose_disk()
    node.start()
    world.run(10.0)
    assert node.broker is not None
    log = node.broker.multi.replicas[CLUSTER_GROUP_ID].log
    entries = log.entries(log.first_index(), log.last_index(), 1 << 20)
    admission = next(entry for entry in entries if node.incarnation in entry.data)
    for one in world.nodes.values():
        one.crash()
    flip(node, CLUSTER_GROUP_ID, admission.index)
    node.start()
    world.run(3.0)
    told = answer(world, recover(node, "__cluster", accept_loss=True))
    assert "before its own admission" in told.error.message


def with_a_missed_admission() -> tuple[World, SimNode, SimNode]:
    """The only node that runs, and one of whose admission it has never heard."""
    world = founded(make=SMALL, pace=CALM)
    Admission(world)
    world.run(1.0)
    behind = others(world, decider(world))[0]
    behind.crash()
    allocate(world, decider(world), 1, times=50)  # the log that is given up is by far the longer one
    forgotten = admitted(world)
    world.run(1.0)
    for one in others(world, behind):
        one.stop()
    behind.start()
    world.run(3.0)
    return world, behind, forgotten


def with_a_forgotten_node() -> tuple[World, SimNode, SimNode]:
    """The same, after `__cluster` was recovered from the former."""
    world, behind, forgotten = with_a_missed_admission()
    recovered(world, behind, "__cluster")
    return world, behind, forgotten


def test_a_node_that_has_come_by_before_a_recovery_forgot_it_is_a_peer_no_more() -> None:
    world, behind, forgotten = with_a_missed_admission()
    forgotten.start()
    assert forgotten.node_id in behind.peers
    recovered(world, behind, "__cluster")
    assert forgotten.node_id not in behind.peers


def test_a_node_whose_admission_a_recovery_has_forgotten_is_told_so() -> None:
    _, survivor, forgotten = with_a_forgotten_node()
    forgotten.start()
    assert survivor.expels(forgotten)


@pytest.mark.sweep(quick=0)
def test_a_second_recovery_from_the_node_that_the_first_one_forgot_stands() -> None:
    world, survivor, forgotten = with_a_forgotten_node()
    survivor.stop()
    forgotten.start()
    world.run(3.0)
    recovered(world, forgotten, "__cluster")
    survivor.start()
    world.run(10.0)
    assert not survivor.expels(forgotten)
    assert len({broker.catalogue.digest() for broker in world.brokers().values()}) == 1


def test_records_that_only_a_forgotten_node_has_are_saved_by_recovering_from_it() -> None:
    world, _ = with_topic(make=SMALL, pace=CALM)
    Admission(world)
    settled(world)
    behind = others(world, decider(world))[0]
    behind.stop()
    forgotten = admitted(world)
    world.run(2.0)
    reassign(world, [forgotten.node_id])
    settled(world)
    acked(world, produce(leader(world), batch([b"only here"])))
    go_on_from(world, behind)
    go_on_from(world, forgotten)
    behind.start()
    world.run(10.0)
    reassign(world, [behind.node_id, forgotten.node_id])
    settled(world)
    assert values_on(world, behind) == [b"only here"]


def test_the_metadata_group_is_not_recovered_from_a_replica_that_has_yet_to_apply_its_own_replacement() -> None:
    world = founded(make=SMALL)
    world.run(1.0)
    node = decider(world)
    assert node.broker is not None
    for one in others(world, node):
        one.crash()
    replacement = internal_pb2.AdmitNode(node=node.descriptor(), replaced_incarnation=node.incarnation)
    replacement.node.incarnation = bytes(range(16))
    node.broker.cluster.propose(internal_pb2.ClusterCommand(admit_node=replacement), lambda _: None)
    world.run(3.0)
    assert "after its removal" in answer(world, recover(node, "__cluster", accept_loss=True)).error.message


def test_a_node_admitted_after_a_recovery_is_not_taken_for_a_removed_one_by_those_left_behind() -> None:
    world, survivor, _ = with_a_forgotten_node()
    left_behind = others(world, survivor)[0]
    new = admitted(world)
    survivor.crash()
    left_behind.start()
    assert not left_behind.expels(new)


def test_a_recovered_state_is_copied_although_an_entry_on_the_way_to_it_goes_bad() -> None:
    world, survivor = left_alone(pace=CALM)
    recovered(world, survivor, "__groups")
    replica = replica_of(survivor, topic="__groups")
    replica.log._tail.trim(0)
    flip(survivor, replica.group_id, replica.snapshots.newest_index + 1)
    world.start_all()
    world.run_until(lambda: len(replica.voters) == 3, 30.0, "it stays the only copy")


@pytest.mark.sweep(quick=0)
def test_an_empty_replica_that_a_forgotten_wish_has_placed_goes_once_its_group_has_settled() -> None:
    world, stray = with_a_stray(pace=CALM)
    world.start_all()
    settled(world)
    assert stray.node_id not in hosts(world)


def test_a_later_recovery_counts_on_above_one_that_was_made_twice() -> None:
    world = founded(make=SMALL)
    world.run(1.0)
    twice, later, _ = world.nodes.values()
    for node in others(world, twice):
        node.crash()
    world.run(3.0)
    recover(twice, "__cluster", accept_loss=True)
    world.run_until(lambda: CLUSTER_GROUP_ID in world.brokers()[twice.node_id].multi.replicas, 5.0, "it is not durable")
    twice.crash()
    twice.database.refusing = frozenset(RecoveryMode)  # salvaged, it has the first leap and cannot apply it
    go_on_from(world, twice)
    before = world.brokers()[twice.node_id].catalogue
    for node in world.nodes.values():
        node.clock.set_wall_offset(60)
    world.run(1.0)
    go_on_from(world, later)
    after = world.brokers()[later.node_id].catalogue
    assert after.catalogue_version > before.catalogue_version
    assert after.next_group_id > before.next_group_id


def test_a_partition_of_which_no_copy_is_left_goes_on_empty_as_the_doctor_says() -> None:
    world = founded(make=SMALL, pace=CALM)
    Admission(world)
    create_topic(world, "t", 1, replicas=1)
    settled(world)
    node = leader(world)
    node.crash()
    node.lose_disk()
    node.start()
    world.run(10.0)
    other = others(world, node)[0]
    assert other.broker is not None
    (fix,) = (one.fix for one in other.broker.parts.reporting.status().findings if "the only replica" in one.message)
    assert "cluster reassign" in fix
    assert "cluster recover" in fix
    reassign(world, [other.node_id])
    world.run(1.0)
    recovered(world, other, "t")
    settled(world)
    acked(world, produce(other, batch([b"anew"])))


@pytest.mark.sweep(quick=0)
def test_a_replica_that_waits_in_vain_for_what_is_on_a_dead_node_says_so() -> None:
    world = founded(make=SMALL, pace=CALM)
    create_topic(world, "t", 1, replicas=1)
    settled(world)
    node = leader(world)
    node.crash()
    world.run(5.0)
    other = others(world, node)[0]
    assert other.broker is not None
    reassign(world, [other.node_id])
    world.run(6.0)
    (problem,) = (one for one in other.broker.parts.reporting.status().findings if one.severity == pb.PROBLEM)
    assert problem.subject == f"node {node.node_id}"
    assert problem.message.endswith("t partition 0")
    assert "quorumlog cluster recover" in problem.fix
    node.start()
    settled(world)
    assert not other.broker.parts.reporting.status().findings


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("since", [3, 0, 1])
def test_whoever_has_read_what_a_partition_had_before_it_went_on_empty_is_told_so(since: int) -> None:
    world = founded(make=SMALL, pace=CALM)
    create_topic(world, "t", 1, replicas=1)
    settled(world)
    node = leader(world)
    acked(world, produce(node, batch([b"a", b"b"])))
    epoch = replica_of(node).raft.term
    node.crash()
    world.run(5.0)
    other = others(world, node)[0]
    reassign(world, [other.node_id])
    world.run(1.0)
    recovered(world, other, "t")
    for _ in range(since):
        acked(world, produce(other, batch([b"anew"])))
    error = fetched(world, fetch(other, 2, epoch=epoch)).error
    assert (error.code, error.end_offset) == (pb.DIVERGED, 0)
    assert not fetched(world, fetch(other, 0)).HasField("error")


@pytest.mark.sweep(quick=0)
def test_a_replica_is_recovered_whose_last_entry_was_not_salvaged_and_whose_ends_were_lost_since() -> None:
    world = founded(make=SMALL, pace=CALM)
    create_topic(world, "t", 1, replicas=1)
    node = leader(world)
    for value in (b"a", b"b"):
        acked(world, produce(node, batch([value])))
    replica = replica_of(node)
    node.crash()
    flip(node, replica.group_id, replica.log.last_index())
    node.database.refusing = frozenset(RecoveryMode)
    node.start()
    world.run(3.0)
    node.stop()
    for row in (MetaRow.PREFIX, MetaRow.LAST):
        node.storage.damage(Family.META, meta_key(replica.group_id, row), None)
    node.start()
    world.run(3.0)
    recovered(world, node, "t")
    assert values_on(world, node) == [b"a"]


@pytest.mark.sweep(quick=0)
def test_a_partition_goes_on_empty_whose_nodes_were_all_wiped_before_its_first_commit_was_known(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = founded(make=SMALL, pace=CALM)
    Admission(world)
    with monkeypatch.context() as patched:
        patched.setattr(Reassigner, "_report", lambda *_: None)
        create_topic(world, "t", 1, replicas=1)
        node = leader(world)
        node.crash()
    node.lose_disk()
    node.start()
    world.run(10.0)
    other = others(world, node)[0]
    reassign(world, [other.node_id])
    world.run(1.0)
    recovered(world, other, "t")
    settled(world)
    acked(world, produce(other, batch([b"anew"])))


@pytest.mark.sweep(quick=0)
def test_a_node_tells_whom_it_has_heard_too_lately_to_be_given_up() -> None:
    world = founded(make=SMALL, pace=CALM)
    survivor, restarting, gone = world.nodes.values()
    assert survivor.broker is not None
    gone.crash()
    world.run(GONE_SECONDS)
    restarting.crash()
    world.run(3.0)
    assert survivor.broker.parts.reporting.status().heard_lately == [survivor.node_id, restarting.node_id]
