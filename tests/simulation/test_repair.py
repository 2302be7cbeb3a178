"""A node that has lost its database votes nowhere and is given nothing that others can take, until it has all again."""

from dataclasses import replace
from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.controller.reassignment import Reassigner
from quorumlog.node.broker.leadership.balancer import BALANCE_SECONDS
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.storage.datadir.opened import NodeState
from quorumlog.node.storage.datadir.votes import VOTES_NAME
from quorumlog.node.storage.kv.interface import Family, RecoveryMode
from quorumlog.node.storage.kv.keys import MetaRow, group_range, meta_key
from quorumlog.node.storage.log import raft_log
from quorumlog.node.storage.startup import salvage
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import following
from tests.simulation.helpers.disks import RECORDS, damaged, flip, lose_database, snapshot_often
from tests.simulation.helpers.moving import (
    GROUPS_MAX,
    decider,
    drain,
    group_of,
    reassign,
    settled,
    with_more_partitions_than_move_at_once,
    world_of,
)
from tests.simulation.scenes import (
    CALM,
    FAST,
    acked,
    answer,
    batch,
    find_replica,
    founded,
    isolate,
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


def in_repair(node: SimNode) -> list[int]:
    """The groups whose replicas on a node do not count."""
    assert node.broker is not None
    return sorted(group_id for group_id, replica in node.broker.multi.replicas.items() if not replica.counting)


@pytest.mark.main_path
def test_a_node_that_lost_its_database_is_whole_again_without_a_hand() -> None:
    world, _ = with_topic(partitions=2, pace=CALM)
    node = leader(world)
    acked(world, produce(node, batch([b"a"])))
    lossy, third = others(world, node)
    lose_database(lossy)
    world.run(3.0)
    assert lossy.broker is not None
    assert third.broker is not None
    assert sorted(lossy.broker.multi.replicas) == sorted(third.broker.multi.replicas)
    assert in_repair(lossy) == []
    assert [one for one in lossy.broker.parts.findings.look() if one.severity == pb.PROBLEM] == []
    lossy.crash()
    lossy.start()
    world.run(1.0)
    assert in_repair(lossy) == [], "that it is whole was written down"
    third.crash()
    acked(world, produce(leader(world), batch([b"b"])))
    assert values_on(world, lossy)[:1] == [b"a"]


def told_of_repair(node: SimNode) -> list[str]:
    assert node.broker is not None
    return [one.message for one in node.broker.parts.findings.look() if "are in repair" in one.message]


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("restarted", [False, True])
def test_a_repair_that_is_over_is_not_told_again_for_a_new_replica_that_waits(
    monkeypatch: pytest.MonkeyPatch, restarted: bool
) -> None:
    world = world_of(4, pace=CALM)
    settled(world)
    holders = group_of(world).replicas
    (lossy,) = (node for node in world.nodes.values() if node.node_id not in holders)
    lose_database(lossy)
    world.run_until(lambda: bool(told_of_repair(lossy)), 5.0, "no repair begins")
    world.run(5.0)
    assert in_repair(lossy) == []
    monkeypatch.setattr(Reassigner, "_move", lambda *_: False)
    reassign(world, [*holders[:2], lossy.node_id])
    world.run(1.0)
    if restarted:
        lossy.stop()
        lossy.start()
        world.run(1.0)
    assert in_repair(lossy) == [group_of(world).group_id]
    assert told_of_repair(lossy) == []
    assert lossy.broker is not None
    assert lossy.broker.parts.reporting.status().state == "member"


@pytest.mark.sweep(quick=0)
def test_a_replica_that_came_later_and_has_voted_is_told_of_while_it_is_in_repair() -> None:
    world = world_of(4, pace=CALM)
    settled(world)
    (lossy,) = (node for node in world.nodes.values() if node.node_id not in group_of(world).replicas)
    source = leader(world)
    reassign(world, [source.node_id, lossy.node_id])
    settled(world)
    lose_database(lossy)  # and of two voters no majority is left to repair it
    world.run(5.0)
    (told,) = told_of_repair(lossy)
    assert told.endswith("t partition 0")


def test_what_it_takes_before_that_is_durable_makes_no_majority() -> None:
    world, _ = with_topic(pace=CALM)
    world.run(1.0)  # every replica has promised something
    node = leader(world)
    acked(world, produce(node, batch([b"a"])))
    lossy, third = others(world, node)
    lose_database(lossy, disk_hangs=True)
    world.run(1.0)
    third.crash()
    results = produce(node, batch([b"b"]))
    world.run(3.0)
    assert not results or results[0].HasField("error")
    assert in_repair(lossy) == sorted(lossy.broker.multi.replicas)  # type: ignore[union-attr]


def test_a_restart_in_the_middle_begins_with_a_nonce_of_its_own() -> None:
    world, _ = with_topic(pace=CALM)
    node = leader(world)
    acked(world, produce(node, batch([b"a"])))
    lossy, _ = others(world, node)
    lose_database(lossy, disk_hangs=True)
    world.run(1.0)
    lossy.crash()
    lossy.start()
    world.run(1.0)
    assert in_repair(lossy), "what was forgotten does not come back with a restart"
    lossy.release_syncs()
    world.run(2.0)
    assert in_repair(lossy) == []


def test_without_a_majority_of_whole_voters_a_replica_stays_in_repair() -> None:
    world, _ = with_topic(pace=CALM)
    world.run(1.0)  # every replica has promised something
    node = leader(world)
    acked(world, produce(node, batch([b"a"])))
    lossy, third = others(world, node)
    third.crash()
    lose_database(lossy)
    world.run(5.0)
    assert in_repair(lossy) == sorted(lossy.broker.multi.replicas)  # type: ignore[union-attr]
    third.start()
    world.run(3.0)
    assert in_repair(lossy) == []
    assert values_on(world, lossy) == [b"a"]


def test_it_tells_operators_in_a_word_for_all_its_replicas() -> None:
    world, _ = with_topic(partitions=2, pace=CALM)
    world.run(1.0)  # every replica has promised something
    lossy = others(world, leader(world))[0]
    lose_database(lossy, disk_hangs=True)
    world.run(3.0)
    assert lossy.broker is not None
    total = len(lossy.broker.multi.replicas)
    why, what = lossy.broker.parts.findings.look()
    assert "this node entered REPAIR" in why.message
    assert f"{total} of its {total} replicas are in repair" in what.message
    assert what.message.endswith(f": t partition 0, t partition 1, __cluster partition 0 and {total - 3} more")
    assert (what.subject, what.fix) == (why.subject, why.fix), "so that doctor lays them together"
    assert "keep the other nodes running" in what.fix


@pytest.mark.sweep(quick=0)
def test_a_topic_that_is_made_meanwhile_does_without_it_where_others_have_room() -> None:
    world, _ = with_topic(pace=CALM)
    # Not the leader of `__cluster`: with a disk that hangs it could tell the next one nothing of its repair.
    lossy = next(node for node in others(world, leader(world)) if node is not decider(world))
    lose_database(lossy, disk_hangs=True)
    world.run(3.0)

    def create(name: str, replicas: int) -> list[tuple[int, ...]]:
        answers: list[pb.CreateTopicResponse] = []
        node = decider(world)
        assert node.broker is not None
        request = pb.CreateTopicRequest(name=name, partitions=4, replicas=replicas)
        node.broker.parts.admin.create_topic(request, answers.append)
        node.pump()
        created: pb.CreateTopicResponse = answer(world, answers)
        assert not created.HasField("error"), created.error
        return [tuple(partition.replicas) for partition in created.topic.partitions]

    assert all(lossy.node_id not in replicas for replicas in create("pairs", 2))
    everywhere = create("everywhere", 3)
    assert all(len(replicas) == 3 and replicas[0] != lossy.node_id for replicas in everywhere)
    world.run(1.0)
    acked(world, produce(leader(world, topic="everywhere"), batch([b"b"]), topic="everywhere"))
    lossy.release_syncs()
    world.run_until(lambda: find_replica(lossy, topic="everywhere") is not None, 5.0, "it does not hear of the topic")
    assert in_repair(lossy)
    assert replica_of(lossy, topic="everywhere").counting, "it has promised nothing there yet"
    world.run(2.0)
    assert replica_of(lossy, topic="everywhere").counting
    assert values_on(world, lossy, topic="everywhere") == [b"b"]


def test_a_topic_is_led_that_was_made_while_half_its_nodes_lost_their_databases() -> None:
    world = founded(make=partial(World, nodes=4))
    world.run(1.0)
    broker = world.nodes[1].broker
    assert broker is not None
    _, *staying = broker.multi.replicas[CLUSTER_GROUP_ID].voters
    lossy = [one for node_id, one in world.nodes.items() if node_id not in staying]
    assert len(lossy) == 2, "__cluster goes on without them"
    for one in lossy:
        one.crash()
        one.database.refusing = frozenset(RecoveryMode)
    create_topic(world, "t", 1, replicas=4)
    for one in lossy:
        one.start()
    acked(world, produce(leader(world), batch([b"a"])))


@pytest.mark.sweep(quick=0)
def test_leadership_is_not_offered_to_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """An offer stops the writes of a group for an election timeout, and a replica in repair never takes it."""
    world, _ = with_topic(pace=CALM)
    first = leader(world)
    assert first.broker is not None
    group_id = replica_of(first).group_id
    preferred = world.nodes[first.broker.catalogue.group(group_id).replicas[0]]  # type: ignore[union-attr]
    monkeypatch.setattr(following, "leave_repair", lambda core: None)
    lose_database(preferred)
    world.run(2.0)
    node = leader(world)
    assert node is not preferred
    assert node.broker is not None
    until = world.clock.now() + 3 * BALANCE_SECONDS
    while world.clock.now() < until:
        world.run(0.05)
        assert replica_of(node).raft.transferring_to is None

    answers: list[pb.TransferLeadershipResponse] = []
    request = pb.TransferLeadershipRequest(topic="t", partition=0, to_node_id=preferred.node_id)
    node.broker.parts.transfers.transfer(request, answers.append)
    assert "its replica is in repair" in answers[0].error.message

    node.broker.begin_stop()
    node.pump()
    world.run_until(
        lambda: not (node.broker and node.broker.parts.shutdown.unfinished), 1.0, "leadership is not handed over"
    )
    assert leader(world) not in (node, preferred)


def test_a_repair_does_not_end_while_entries_are_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 4)  # so that the opening does not read the whole log
    monkeypatch.setattr(salvage, "ENTRIES_PER_ROW", 4)
    world, _ = with_topic(pace=replace(FAST, scrub_bytes_per_second=0.0))  # long logs: a pass takes hours
    node = leader(world)
    one, third = others(world, node)
    world.run(1.0)
    third.hold_syncs()  # a slow disk, which has lost nothing
    for value in RECORDS:
        acked(world, produce(node, batch([value])))
    world.run(0.2)
    group_id = replica_of(one).group_id
    one.stop()  # which folds, so that the next start replays nothing
    one.start()
    one.crash()
    for index in range(2, 6):
        flip(one, group_id, index)
    lose_database(one)
    assert damaged(replica_of(one)) == [2, 3, 4, 5]
    world.run_until(lambda: replica_of(one).counting, 3.0, "its repair does not end")
    assert damaged(replica_of(one)) == []

    node.crash()
    node.lose_disk()
    third.crash()
    third.release_syncs()
    third.start()
    world.run(5.0)
    assert values_on(world, leader(world)) == RECORDS


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("gone", ["row", "row and entries", "row, and entries everywhere", "row, and log before it"])
def test_a_salvaged_replica_votes_as_its_group_does_though_what_says_so_is_of_another_time(
    gone: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A database that lost one table is put together again from those of before and after it."""
    snapshot_often(monkeypatch)
    world = founded()
    create_topic(world, "t", 1, replicas=1, configs={"retention.bytes": "1000", "max.message.bytes": "900"})
    node = leader(world)
    group_id = replica_of(node).group_id
    acked(world, produce(node, batch([b"a"])))
    world.run(1.0)
    key = meta_key(group_id, MetaRow.CONFIGURATIONS)
    before = node.storage.peek(Family.META, key)
    reassign(world, sorted(world.nodes))
    world.run(3.0)
    assert len(replica_of(node).voters) == 3
    changes = [row.index for row in replica_of(node).log_start.stored_configurations() if row.index]
    if gone == "row, and entries everywhere":
        replica_of(node).snapshots.put = lambda batch, snapshot: None  # type: ignore[method-assign]  # it cuts only at folds
    for number in range(40 if "," in gone else 0):
        acked(world, produce(leader(world), batch([b"%03d" % number * 20])))
    world.run(2.0)
    cut = [one.node_id for one in world.nodes.values() if replica_of(one).raft.first_index > max(changes)]
    assert len(cut) == {"row, and entries everywhere": 2, "row, and log before it": 3}.get(gone, 0)
    node.crash()
    node.storage.damage(Family.META, key, before)
    for index in changes if "entries" in gone else ():
        flip(node, group_id, index)
    lose_database(node)
    world.run_until(lambda: replica_of(node).counting, 5.0, "its repair does not end")
    assert len(replica_of(node).voters) == 3
    isolate(world, node)
    world.run(3.0)
    assert not replica_of(node).leads


@pytest.mark.sweep(quick=0)
def test_a_salvaged_replica_knows_who_votes_when_its_log_was_cut_since(monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot_often(monkeypatch)
    world = founded(pace=CALM)
    create_topic(world, "t", 1, replicas=1, configs={"retention.bytes": "3000", "max.message.bytes": "900"})
    node = leader(world)
    for _ in range(10):
        acked(world, produce(node, batch([b"x" * 60])))
    world.run(1.0)
    reassign(world, sorted(world.nodes))
    world.run(3.0)
    lose_database(node)
    world.run_until(lambda: replica_of(node).counting, 5.0, "its repair does not end")
    assert replica_of(node).raft.first_index == 1
    while replica_of(node).raft.first_index == 1:
        acked(world, produce(leader(world), batch([b"x" * 60])))
        world.run(0.3)
    assert replica_of(node).raft.configuration_at(replica_of(node).raft.first_index).voters == (node.node_id,)
    world.run(0.5)
    restart(world, node)
    assert replica_of(node).counting


def test_a_replica_whose_rows_and_votes_are_lost_begins_anew_until_others_are_heard() -> None:
    world, _ = with_topic(pace=CALM)
    acked(world, produce(leader(world), batch([b"a"])))
    world.run(0.5)
    node = others(world, leader(world))[0]
    group_id = replica_of(node).group_id
    node.crash()
    storage = node.database.storage
    assert storage is not None
    for family in (Family.META, Family.INDEX, Family.STATE):
        for key, _ in storage.scan(family, *group_range(group_id)):
            storage.damage(family, key, None)
    node.files.remove(VOTES_NAME)
    node.files.sync_folder()
    for other in others(world, node):
        world.cut |= {(node.node_id, other.node_id), (other.node_id, node.node_id)}
    node.start()
    world.run(1.0)
    assert not replica_of(node).counting, "it must have promised something"
    world.cut.clear()
    world.run(1.0)
    assert node.opened is not None
    assert node.opened.state is NodeState.WIPED, "the others know that it has voted more often than that"


def test_a_node_that_lost_the_end_of_its_votes_with_its_database_elects_nobody_without_an_acknowledged_record() -> None:
    world = founded(make=partial(World, nodes=5))
    create_topic(world, "t", 1)
    node = leader(world)
    world.run(0.5)
    away, lossy = [one for one in others(world, node) if find_replica(one) is not None]
    group_id = replica_of(node).group_id
    away.crash()
    acked(world, produce(node, batch([b"a"])))

    lossy.crash()
    lossy.database.move("lost")
    votes = lossy.files.read(VOTES_NAME)
    assert votes is not None
    records = range(20, len(votes), 36)
    first = next(at for at in records if votes[at : at + 8] == group_id.to_bytes(8, "big"))
    lossy.files.replace(VOTES_NAME, votes[:first])  # from its first vote in this group on
    lossy.start()
    world.run_until(lambda: not lossy.running or find_replica(lossy) is not None, 10.0, "it hears of no topic")

    node.crash()
    away.start()
    world.run(3.0)
    node.start()
    world.run(2.0)
    assert values_on(world, leader(world)) == [b"a"]


def leaderless(world: World) -> list[str]:
    """What the nodes say of groups that could elect a leader and have none."""
    found = [finding.message for broker in world.brokers().values() for finding in broker.parts.findings.look()]
    return [message for message in found if "although a majority of the voters is reachable" in message]


@pytest.mark.sweep(quick=0)
def test_operators_hear_of_groups_that_elect_nobody_and_not_of_elections() -> None:
    world, _ = with_topic(make=partial(World, nodes=4), pace=CALM)
    world.run(2.0)
    drain(world, leader(world).node_id)
    for _ in range(100):
        world.run(0.05)
        assert not leaderless(world), "leaders hand over, and go"
    for node in others(world, leader(world)):
        lose_database(node)
    world.run(6.0)
    assert len(leaderless(world)) == 4


@pytest.mark.sweep(quick=0)
def test_partitions_whose_majority_is_in_repair_do_not_keep_others_from_moving() -> None:
    world, broker = with_more_partitions_than_move_at_once()
    drained, *rest = (node_id for node_id in world.nodes if node_id != broker.node_id)
    reassign(world, *[[drained]] * GROUPS_MAX, [drained, *rest])
    world.run_until(lambda: all(one.settled for one in broker.catalogue.topics["t"].partitions), 20.0, "unsettled")
    lose_database(world.nodes[drained])
    world.run(2.0)
    drain(world, drained)
    world.run_until(lambda: drained not in broker.catalogue.topics["t"].partitions[-1].holders, 30.0, "it is held up")
    assert not any(leaders(world, partition) for partition in range(GROUPS_MAX))
