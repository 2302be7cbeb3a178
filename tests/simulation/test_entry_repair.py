"""A disk that damages entries, or the rows that say where a log ends, costs nobody a record."""

from collections import Counter

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.repair import entry_repair
from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.replica import snapshots
from quorumlog.node.replica.multi_raft import ROUNDS_PER_PUMP_MAX
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.datadir.identity import FormatTooNew
from quorumlog.node.storage.datadir.repair_flags import replicas_by_wholeness
from quorumlog.node.storage.kv.interface import Family, RecoveryMode, Storage
from quorumlog.node.storage.kv.keys import MetaRow, group_of_key, log_key, meta_key
from quorumlog.node.storage.log import load, raft_log
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2, peer_pb2
from tests.node.storage.log.rows import of_later_release
from tests.simulation.helpers.disks import RECORDS, damaged, flip, lose_snapshots, short_log_of_one, snapshot_often
from tests.simulation.helpers.moving import group_of, reassign, settled, world_of, written
from tests.simulation.scenes import (
    acked,
    batch,
    fetch,
    fetched,
    founded,
    isolate,
    leader,
    others,
    produce,
    replica_of,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def filled() -> tuple[World, SimNode]:
    """A topic with a batch for each of RECORDS, and its leader; all replicas have everything in their databases."""
    world, _ = with_topic()
    node = leader(world)
    for value in RECORDS:
        acked(world, produce(node, batch([value])))
    world.run(1.0)
    return world, node


def make_unknown(node: SimNode, group_id: int, index: int) -> None:
    """Let a stored entry be of a kind that only a later release knows."""
    key = log_key(group_id, index)
    node.storage.damage(Family.LOG, key, of_later_release(node.storage.peek(Family.LOG, key) or b""))


def test_nothing_is_mended_while_the_database_pushes_back() -> None:
    """The entries would be written with the batch that was refused, and who votes by them with the next one."""
    world, node = filled()
    one = others(world, node)[0]
    one.storage.refusing = True
    acked(world, produce(node, batch([b"more"])))
    world.run(0.01)
    replica_of(one).note_damage(3)
    assert one.broker is not None
    one.broker.parts.entry_repair._next_round = 0.0
    world.run(0.1)
    assert damaged(replica_of(one)) == [3]
    one.storage.refusing = False
    world.run_until(lambda: not damaged(replica_of(one)), 5.0, "it is not mended afterwards")


def test_a_repaired_replica_is_part_of_the_next_write_despite_a_backlog(monkeypatch):
    world, node = filled()
    one = others(world, node)[0]
    replica, multi, collected = replica_of(one), one.broker.multi, []
    replica.note_damage(3)
    multi.groups_per_turn_max = 1
    multi.touch(multi.replicas[CLUSTER_GROUP_ID])
    entries = [replica_of(node).log.entries(3, 3, 0)[0].data]
    answer = peer_pb2.EntriesAnswer(group_id=replica.group_id, entries=entries)
    one.broker.parts.entry_repair.on_answer(node.node_id, answer)
    monkeypatch.setattr(Replica, "collect", lambda self, into, *_: collected.append((self, into)))
    with_repair = multi.next_batch
    multi.pump()
    assert not damaged(replica)
    assert (replica, with_repair) in collected


@pytest.mark.main_path
def test_a_follower_has_its_damaged_entries_back_without_losing_its_vote() -> None:
    world, node = filled()
    group_id = replica_of(node).group_id
    one = others(world, node)[0]
    one.crash()
    for index in (3, 4, 9):
        flip(one, group_id, index)
    one.start()
    assert damaged(replica_of(one)) == [3, 4, 9]
    assert replica_of(one).counting
    world.run(2.0)
    assert damaged(replica_of(one)) == []
    assert values_on(world, one) == RECORDS
    one.crash()
    one.start()
    assert damaged(replica_of(one)) == [], "what was mended is on the disk"


@pytest.mark.sweep(quick=0)
def test_what_has_waited_behind_a_damaged_entry_is_applied_by_and_by(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may be the work of hours, and the node has to be heard meanwhile."""
    monkeypatch.setattr("quorumlog.node.replica.replica.APPLY_ENTRIES_MAX", 1)
    world, node = filled()
    one = others(world, node)[0]
    written(world, len(RECORDS), 50)
    one.crash()
    flip(one, replica_of(node).group_id, 3)
    one.start()
    world.run_until(lambda: not damaged(replica_of(one)), 5.0, "it is not mended")
    world.run_until(lambda: replica_of(one).applied >= 3, 5.0, "it is not applied")
    assert replica_of(one).applied <= 3 + 2 * ROUNDS_PER_PUMP_MAX
    world.run(1.0)
    assert replica_of(one).applied == replica_of(node).applied


def test_a_leader_with_a_damaged_entry_hands_over_and_is_mended() -> None:
    world, node = filled()
    replica = replica_of(node)
    node.crash()
    node.start()
    world.run(7.0)
    assert leader(world) is node, "it leads again, being preferred"
    flip(node, replica.group_id, 5)
    replica = replica_of(node)
    replica.note_damage(5)
    node.pump()
    world.run_until(lambda: not replica.leads, 1.0, "it goes on leading")
    world.run(2.0)
    assert damaged(replica) == []
    assert acked(world, produce(leader(world), batch([b"more"]))).base_offset == len(RECORDS)
    assert values_on(world, node)[: len(RECORDS)] == RECORDS


def test_who_reads_a_damaged_entry_is_told_to_come_again() -> None:
    world, node = filled()
    one = others(world, node)[0]
    one.crash()
    one.start()
    replica = replica_of(one)
    world.run(1.0)
    replica.log._tail.trim(0)  # so that the read goes to the disk
    flip(one, replica.group_id, 3)
    part = fetched(world, fetch(one, 1, any_replica=True))
    assert part.error.code == pb.NOT_YET_AVAILABLE
    assert part.error.retriable
    assert "entry 3 " in part.error.message
    world.run(2.0)
    assert values_on(world, one) == RECORDS


@pytest.mark.sweep(quick=0)
def test_the_only_voter_goes_on_leading_while_a_learner_waits_for_what_is_damaged() -> None:
    world = founded()
    create_topic(world, "t", 1, replicas=1)
    node = leader(world)
    for value in RECORDS:
        acked(world, produce(node, batch([value])))
    node.stop()
    node.start()
    world.run(1.0)
    node.crash()
    (group_id,) = [group for group in groups_of(node) if group > 17]
    flip(node, group_id, 5)
    node.start()
    assert damaged(replica_of(node)) == [5]
    world.run(2.0)
    reassign(world, [others(world, node)[0].node_id])
    world.run(3.0)
    assert replica_of(node).raft.configuration.learners
    assert leader(world) is node, "a learner cannot take over, and nobody can mend the entry"
    acked(world, produce(node, batch([b"more"])))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(4))
def test_the_only_voter_that_has_met_damage_serves_again_after_a_power_cut(seed: int) -> None:
    world = founded()
    create_topic(world, "t", 1, replicas=1)
    node = leader(world)
    for value in RECORDS:
        acked(world, produce(node, batch([value])))
    world.run(5.0)  # nothing else is written from here on, whose sync would do as well
    replica = replica_of(node)
    flip(node, replica.group_id, 5)
    replica.note_damage(5)
    world.run(2.0)
    world.rng.seed(seed)  # how much is left of what was not synced
    node.crash()
    node.start()
    assert acked(world, produce(leader(world), batch([b"more"]))).base_offset == len(RECORDS)


@pytest.mark.sweep(quick=0)
def test_a_partition_moves_once_its_damage_has_expired(monkeypatch: pytest.MonkeyPatch) -> None:
    world, node = short_log_of_one(monkeypatch, 6)
    world.run(0.5)
    replica = replica_of(node)
    replica.log._tail.trim(0)
    flip(node, replica.group_id, 5)
    target = others(world, node)[0]
    reassign(world, [target.node_id])
    world.run(2.0)
    assert damaged(replica) == [5]
    assert leader(world) is node
    for number in range(60):
        acked(world, produce(leader(world), batch([b"%03d" % number * 20])))
    world.run(5.0)
    assert leader(world) is target


def groups_of(node: SimNode) -> list[int]:
    """The groups that a node has replicas of, by its disk."""
    assert node.database.storage is not None
    return replicas_by_wholeness(node.database.storage, bytes(16))[0]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("group", ["partition", "__cluster"])
def test_a_replica_whose_log_lost_its_ends_begins_anew_and_is_whole_again(group: str) -> None:
    world, node = filled()
    one = others(world, node)[0]
    group_id = replica_of(one).group_id if group == "partition" else 1
    world.run(1.0)
    one.crash()
    storage = one.database.storage
    assert storage is not None
    storage.damage(Family.META, meta_key(group_id, MetaRow.PREFIX), b"garbage")
    storage.damage(Family.META, meta_key(group_id, MetaRow.LAST), b"garbage")
    one.start()
    world.run(0.05)
    assert one.broker is not None
    world.run(3.0)
    replica = one.broker.multi.replicas[group_id]
    assert replica.counting
    assert values_on(world, one) == RECORDS
    others(world, one)[0].crash()
    acked(world, produce(leader(world), batch([b"more"])))


def test_a_replica_whose_folds_cannot_be_read_begins_anew_while_its_node_serves(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", 500)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 4)
    world, _ = with_topic(configs={"retention.bytes": "1000", "max.message.bytes": "900"})
    node = leader(world)
    for number in range(40):
        acked(world, produce(node, batch([b"%03d" % number * 20])))
    world.run(2.0)
    one = others(world, node)[0]
    assert replica_of(one).raft.first_index > 20, "what came before is in the folds alone"
    group_id = replica_of(one).group_id
    one.stop()
    damage_snapshots(monkeypatch, group_id)
    one.start()
    assert one.broker is not None
    assert group_id not in one.broker.multi.replicas
    assert len(one.broker.multi.replicas) == 17
    world.run(3.0)
    assert replica_of(one).counting
    assert replica_of(one).machine.snapshot() == replica_of(node).machine.snapshot()


def downgrade(node: SimNode, group_id: int) -> None:
    """Stop it, and let the newest fold of a group be one of a later release."""
    node.stop()
    key = max(key for key in node.storage.keys(Family.STATE) if group_of_key(key) == group_id)
    snapshot = internal_pb2.GroupSnapshot.FromString(node.storage.peek(Family.STATE, key) or b"")
    snapshot.state += b"\xfa\x7f\x01x"  # a field that this release does not know
    node.storage.damage(Family.STATE, key, snapshot.SerializeToString())


def test_a_fold_of_a_later_release_stops_its_replica_while_the_node_serves() -> None:
    world, node = filled()
    one, other = others(world, node)
    downgrade(one, CLUSTER_GROUP_ID + 1)
    one.start()
    assert one.broker is not None
    stopped = [replica.group_id for replica in one.broker.multi.replicas.values() if replica.stopped]
    assert stopped == [CLUSTER_GROUP_ID + 1]
    other.crash()
    acked(world, produce(leader(world), batch([b"its partition needs this node"])))


def test_a_node_that_cannot_read_which_topics_it_holds_leaves_them_to_the_others() -> None:
    world, node = filled()
    downgrade(node, CLUSTER_GROUP_ID)
    with pytest.raises(FormatTooNew, match="start this node with that version"):
        node.start()
    node.crash()
    world.run(3.0)
    acked(world, produce(leader(world), batch([b"its partition does without this node"])))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("place", ["last", "not read by the opening", "in a database that does not open"])
def test_an_entry_of_a_later_release_stops_its_replica_while_the_node_serves(
    place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 4)
    monkeypatch.setattr(load, "ENTRIES_PER_ROW", 4)
    world, node = filled()
    one = others(world, node)[0]
    group_id, last = replica_of(one).group_id, replica_of(one).log.last_index()
    one.crash()
    make_unknown(one, group_id, 3 if place == "not read by the opening" else last)
    if place == "in a database that does not open":
        one.database.refusing = frozenset(RecoveryMode)
    one.start()
    world.run(1.0)
    assert one.broker is not None
    assert [replica.group_id for replica in one.broker.multi.replicas.values() if replica.stopped] == [group_id]


def test_who_cannot_read_the_end_of_its_log_takes_no_batch_that_may_stand_there_already() -> None:
    world, _ = with_topic()
    first = leader(world)
    older, third = others(world, first)
    once = batch([b"once"], producer_id=7, sequence=0)
    create_topic(world, "later", 1)  # with it, that `t` is committed is durable: all know it as soon as they start
    world.run(0.1)
    world.cut |= {(older.node_id, first.node_id), (third.node_id, first.node_id)}
    produce(first, once)
    world.run(0.02)
    stored = replica_of(older)
    for node in world.nodes.values():
        node.crash()
    world.cut.clear()
    make_unknown(older, stored.group_id, stored.raft.stable_index)
    older.start()
    third.start()
    world.run(0.01)
    older.enter(replica_of(older).raft.campaign)
    world.run_until(lambda: replica_of(older).raft.is_leader, 5.0, "the older release is not elected")
    produce(older, once, attempt=1)
    world.run(1.0)
    first.start()
    assert acked(world, produce(leader(world), once, attempt=2)).base_offset == 0
    assert values_on(world, leader(world)) == [b"once"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("fetch_format", [pb.BATCHES, pb.ROWS])
def test_records_of_a_later_release_are_refused_to_readers_where_a_later_fold_stands_for_them(
    fetch_format: pb.FetchFormat.ValueType,
) -> None:
    world, node = filled()
    one = others(world, node)[0]
    one.stop()
    make_unknown(one, replica_of(node).group_id, 5)
    one.start()
    part = fetched(world, fetch(one, 0, any_replica=True, fetch_format=fetch_format))
    assert not part.HasField("error"), "what comes before is served"
    part = fetched(world, fetch(one, 3, any_replica=True, fetch_format=fetch_format))
    assert part.error.code == pb.UNSUPPORTED_VERSION


def test_folds_that_cannot_be_read_cost_nothing_where_the_log_is_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    world = founded()
    create_topic(world, "t", 1, replicas=1)
    node = leader(world)
    for value in RECORDS:
        acked(world, produce(node, batch([value])))
    group_id = replica_of(node).group_id
    node.stop()
    damage_snapshots(monkeypatch, group_id)
    node.start()
    assert replica_of(node).counting, "nobody else has its records: it must not begin anew"
    world.run(2.0)
    assert leader(world) is node
    assert values_on(world, node) == RECORDS


def test_the_only_replica_of_a_trimmed_log_keeps_it_when_its_folds_cannot_be_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, node = short_log_of_one(monkeypatch, 40)
    world.run(2.0)
    group_id, partition = replica_of(node).group_id, replica_of(node).partition
    assert partition is not None
    start = partition.log_start_offset
    assert start > 20
    values = values_on(world, node, start=start)
    node.stop()
    with monkeypatch.context() as patch:
        damage_snapshots(patch, group_id)
        node.start()
        world.run(2.0)
    assert values_on(world, node, start=start) == values
    replica = replica_of(node)
    index = replica.log_start.snapshot_to_send()
    assert replica.snapshots.read(index) is not None
    assert index == replica.raft.first_index - 1, "another one would be given all of it"
    reassign(world, [others(world, node)[0].node_id])
    world.run_until(lambda: leader(world) is not node, 10.0, "it does not move")


def test_the_only_replica_of_a_trimmed_log_keeps_it_when_its_database_is_copied_without_folds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world, node = short_log_of_one(monkeypatch, 40)
    world.run(2.0)
    replica = replica_of(node)
    assert replica.partition is not None
    start = replica.partition.log_start_offset
    assert start > 20
    values = values_on(world, node, start=start)
    node.crash()
    lose_snapshots(node, replica.group_id)
    node.database.damaged = "Corruption: block checksum mismatch"
    node.start()
    world.run(2.0)
    assert leader(world) is node
    assert values_on(world, node, start=start) == values


def cut_everywhere_else() -> tuple[World, SimNode, SimNode]:
    """The leader of a partition, and a node that is down: its log alone still holds the first entries of it."""
    world, _ = with_topic(configs={"retention.bytes": "1000", "max.message.bytes": "900"})
    node = leader(world)
    one = others(world, node)[0]
    replica_of(one).snapshots.put = lambda batch, snapshot: None  # type: ignore[method-assign]  # it cuts only at folds
    for number in range(40):
        acked(world, produce(node, batch([b"%03d" % number * 20])))
    world.run(2.0)
    assert replica_of(node).raft.first_index > 20
    assert replica_of(one).raft.first_index == 1
    one.crash()
    return world, node, one


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("group", ["partition", "__cluster"])
def test_entries_of_a_replica_that_is_forgotten_otherwise_keep_no_node_from_starting(
    group: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot_often(monkeypatch)
    world, _ = with_topic(configs={"retention.bytes": "1000", "max.message.bytes": "900"})
    node = leader(world)
    for number in range(40):
        acked(world, produce(node, batch([b"%03d" % number * 20])))
    world.run(2.0)
    one = others(world, node)[0]
    assert one.broker is not None
    group_id = replica_of(one).group_id if group == "partition" else 1
    assert one.broker.multi.replicas[group_id].raft.first_index > 1
    one.stop()
    storage = one.database.storage
    assert storage is not None
    for family in (Family.META, Family.INDEX, Family.STATE):
        for key in [key for key in storage.keys(family) if group_of_key(key) == group_id]:
            storage.damage(family, key, None)
    one.start()
    world.run(3.0)
    assert one.broker.multi.replicas[group_id].counting
    assert replica_of(one).machine.snapshot() == replica_of(node).machine.snapshot()


@pytest.mark.sweep(quick=0)
def test_damage_of_what_nobody_has_any_more_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot_often(monkeypatch)
    world, node, one = cut_everywhere_else()
    flip(one, replica_of(node).group_id, 7)
    one.start()
    world.run(3.0)
    replica = replica_of(one)
    assert damaged(replica) == []
    assert replica.raft.first_index == min(replica_of(other).raft.first_index for other in others(world, one))
    assert replica.machine.snapshot() == replica_of(node).machine.snapshot()
    assert not replica.withheld
    first = replica.raft.first_index
    one.crash()
    one.start()
    assert replica_of(one).raft.first_index == first, "that is on the disk"


def test_no_record_goes_that_may_still_be_read_here(monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot_often(monkeypatch)
    world, node, one = cut_everywhere_else()
    one.start()
    world.run(1.0)
    replica, own = replica_of(one), replica_of(node)
    assert replica.partition is not None
    replica.note_damage(7)
    replica.partition.log_start_offset = 0
    found = own.snapshots.read(own.log_start.snapshot_to_send())
    assert found is not None
    snapshot = internal_pb2.GroupSnapshot.FromString(found)
    assert one.broker is not None
    assert replica.begin_behind(one.broker.multi.next_batch, snapshot) == 0
    assert replica.raft.first_index == 1


def damaged_before_the_logs_of_the_others() -> tuple[World, SimNode, int]:
    """A node that starts with a damaged entry of `__cluster`, which the others have folded; and how far it had come."""
    world = founded()
    one = world.nodes[2]
    for number in range(5):
        create_topic(world, f"t{number}", 1)
    world.run(2.0)
    assert one.broker is not None
    applied = one.broker.multi.replicas[CLUSTER_GROUP_ID].raft.applied
    one.crash()
    flip(one, CLUSTER_GROUP_ID, applied - 1)
    for other in others(world, one):
        assert other.broker is not None
        other.enter(other.broker.snapshot_all)
    world.run(2.0)
    one.start()
    return world, one, applied


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("piece_bytes", [4 << 20, 100])
def test_a_replica_that_cannot_go_on_from_damage_is_given_the_state_that_the_others_kept(
    monkeypatch: pytest.MonkeyPatch, piece_bytes: int
) -> None:
    monkeypatch.setattr("quorumlog.chaos.sim.cluster.node.PIECE_SIZE_BYTES", piece_bytes)
    world, one, applied = damaged_before_the_logs_of_the_others()
    node = world.nodes[1]
    assert one.broker is not None
    replica = one.broker.multi.replicas[CLUSTER_GROUP_ID]
    assert node.broker is not None
    world.run_until(
        lambda: node.broker.multi.replicas[CLUSTER_GROUP_ID].raft.first_index >= applied,  # type: ignore[union-attr]
        10.0,
        "the others keep the entry",
    )
    world.run(3.0)
    assert damaged(replica) == []
    assert replica.raft.applied == replica.raft.commit_index
    assert replica.machine.snapshot() == node.broker.multi.replicas[CLUSTER_GROUP_ID].machine.snapshot()
    assert leader(world, topic="t4") is not None
    assert one.broker.catalogue.topic("t4") is not None


@pytest.mark.sweep(quick=0)
def test_the_pieces_of_that_state_are_let_go_when_the_replica_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.chaos.sim.cluster.node.PIECE_SIZE_BYTES", 100)
    world, one, _ = damaged_before_the_logs_of_the_others()
    broker = one.broker
    assert broker is not None
    world.run_until(lambda: bool(broker.parts.entry_repair._incoming), 10.0, "no piece comes")
    broker.multi.replicas[CLUSTER_GROUP_ID].stop("an entry cannot be read")
    world.run(2 * entry_repair.ASK_SECONDS)
    assert not broker.parts.entry_repair._incoming


def damage_snapshots(monkeypatch: pytest.MonkeyPatch, group_id: int) -> None:
    """Let the next start find a group's folds unreadable."""
    make = snapshots.SnapshotStore.__init__
    unreadable = [group_id]

    def fail(self: snapshots.SnapshotStore, storage: Storage, group: int, *ends: int) -> None:
        damaged = group in unreadable
        if damaged:
            unreadable.remove(group)
        make(self, Unreadable() if damaged else storage, group, *ends)  # type: ignore[arg-type]
        self._storage = storage

    monkeypatch.setattr(snapshots.SnapshotStore, "__init__", fail)


def test_a_replica_that_begins_anew_while_its_node_runs_is_whole_again() -> None:
    world, node = filled()
    one = others(world, node)[0]
    assert one.broker is not None
    replica = replica_of(one)
    replica.log_lost = True  # as where its tail has to be cut and the entries around are damaged
    replica.stop("its tail cannot be cut")
    one.pump()
    acked(world, produce(node, batch([b"more"])))
    world.run(3.0)
    assert replica_of(one) is not replica
    assert replica_of(one).counting, "though its leader had heard in this session that it held everything"
    assert leader(world) is node
    assert values_on(world, one) == [*RECORDS, b"more"]


class Unreadable:
    """A storage with a bad block where the folds are."""

    def scan(self, *_: object) -> None:
        raise StorageCorrupt("a block does not fit its checksum")

    get = scan


def test_the_only_replica_does_not_need_a_damaged_entry_again_that_it_has_applied() -> None:
    world = founded()
    create_topic(world, "t", 1, replicas=1)
    node = leader(world)
    for value in RECORDS:
        acked(world, produce(node, batch([value])))
    replica = replica_of(node)
    flip(node, replica.group_id, 5)
    replica.note_damage(5)
    world.run(2.0)
    node.crash()
    node.start()
    world.run(3.0)
    acked(world, produce(node, batch([b"after the power cut"])))


def test_a_reader_is_not_told_that_a_record_is_lost_by_a_replica_that_does_not_know_who_else_has_it() -> None:
    world = world_of(4)
    settled(world)
    written(world, 0)
    replica, before = replica_of(leader(world)), group_of(world).replicas
    last_record = replica.log.last_index()
    (new,) = set(world.nodes) - set(before)
    reassign(world, [*before[:2], new])
    settled(world)
    node = world.nodes[new]
    last = replica_of(node).log.last_index()
    assert node.broker is not None
    node.enter(node.broker.snapshot_all)
    node.storage.sync()
    node.crash()
    for index in range(last_record, last + 1):  # with the entries that say who votes
        flip(node, replica.group_id, index)
    node.database.refusing = frozenset(RecoveryMode)
    isolate(world, node)
    node.start()
    assert replica_of(node).members == ()
    assert fetched(world, fetch(node, 4, any_replica=True)).error.code == pb.NOT_YET_AVAILABLE


@pytest.mark.sweep(quick=0)
def test_what_many_groups_lack_is_read_for_them_by_and_by(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entry_repair, "TICK_COST_BYTES_MAX", 4 * entry_repair.ENTRY_COST_BYTES)
    world, _ = with_topic(partitions=6)
    for partition in range(6):
        for value in RECORDS:
            acked(world, produce(leader(world, partition), batch([value]), partition=partition))
    world.run(1.0)
    hurt, helper, gone = world.nodes.values()
    gone.crash()
    assert helper.broker is not None
    sent: Counter[float] = Counter()
    send = helper.broker.outbox.entries_answer

    def count(peer: int, answer: peer_pb2.EntriesAnswer) -> None:
        sent[world.clock.now()] += len(answer.entries)
        send(peer, answer)

    monkeypatch.setattr(helper.broker.outbox, "entries_answer", count)
    replicas = [replica_of(hurt, partition) for partition in range(6)]
    for replica in replicas:
        for index in range(2, 2 + len(RECORDS)):
            replica.note_damage(index)
    world.run_until(lambda: not any(map(damaged, replicas)), 2.0, "they are not mended")
    assert max(sent.values()) <= 5


@pytest.mark.sweep(quick=0)
def test_an_entry_that_the_other_replica_lacks_too_holds_up_none_behind_it() -> None:
    world, node = filled()
    one, gone = others(world, node)
    group_id = replica_of(node).group_id
    for each in world.nodes.values():
        each.crash()
    flip(node, group_id, 4)
    for index in range(3, 9):
        flip(one, group_id, index)
    node.start()
    one.start()
    world.run(5.0)
    assert damaged(replica_of(one)) == [4]
    gone.start()
    world.run_until(lambda: not damaged(replica_of(one)), 20.0, "the third replica does not help")


@pytest.mark.sweep(quick=0)
def test_more_holes_in_common_than_a_question_names_hold_up_none_behind_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(entry_repair, "RANGES_AT_ONCE_MAX", 2)
    world, node = filled()
    one, _ = others(world, node)
    group_id = replica_of(node).group_id
    for each in world.nodes.values():
        each.crash()
    common = [3, 5, 7]
    for index in common:
        flip(node, group_id, index)
    for index in (*common, 9, 11):
        flip(one, group_id, index)
    node.start()
    one.start()
    assert damaged(replica_of(one)) == [*common, 9, 11]
    world.run_until(lambda: damaged(replica_of(one)) == common, 60.0, "what the other one has is not asked for")


@pytest.mark.sweep(quick=0)
def test_a_replica_that_is_about_to_begin_anew_sends_readers_on_and_tells_of_no_loss() -> None:
    world, node = filled()
    follower = others(world, node)[0]
    replica = replica_of(follower)
    replica.log_lost = True  # as where its tail has to be cut and the entries around are damaged
    replica.stop("it cannot drop its tail")
    assert fetched(world, fetch(follower, 0, any_replica=True)).error.code == pb.NOT_LEADER
