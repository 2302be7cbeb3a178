"""A snapshot travels in pieces, at a bounded pace, goes on where it stopped, and is taken over whole or not at all."""

from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.cleanup import retention
from quorumlog.node.broker.cleanup.retention import Retention
from quorumlog.node.broker.core.peers.outbox import Lane, Packet
from quorumlog.node.broker.repair import snapshot_transfer
from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.replica import snapshots
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import state_key
from quorumlog.node.storage.log import raft_log
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import peer_pb2
from tests.simulation.helpers.leadership import CONFIGS, behind
from tests.simulation.helpers.moving import decider, reassign, settled
from tests.simulation.scenes import (
    CALM,
    acked,
    answer,
    batch,
    find_replica,
    founded,
    leader,
    others,
    produce,
    replica_of,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

PIECE = 16


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Folds after a few records, and snapshots in many pieces."""
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", 500)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 4)
    monkeypatch.setattr("quorumlog.chaos.sim.cluster.node.PIECE_SIZE_BYTES", PIECE)


def two_behind() -> tuple[World, SimNode, SimNode, SimNode]:
    """The leader of a group of five, and two nodes that are down and lack what its log has no more."""
    world = founded(make=partial(World, nodes=5), pace=CALM)
    create_topic(world, "t", 1, CONFIGS, replicas=5)
    node = leader(world)
    first, second = others(world, node)[:2]
    world.run(0.5)
    for one in (first, second):
        one.crash()
    node = leader(world)
    for number in range(40):
        acked(world, produce(node, batch([b"%03d" % number * 20], producer_id=number % 3 + 1, sequence=number // 3)))
    world.run(2.0)
    assert replica_of(node).raft.first_index > 20
    return world, node, first, second


def pieces_sent(node: SimNode) -> list[peer_pb2.SnapshotChunk]:
    """The pieces that a node sends from now on, questions left out."""
    assert node.broker is not None
    sent: list[peer_pb2.SnapshotChunk] = []
    outbox = node.broker.outbox
    send = outbox.snapshot_chunk

    def note(peer: int, chunk: peer_pb2.SnapshotChunk) -> None:
        if chunk.data:
            sent.append(chunk)
        send(peer, chunk)

    outbox.snapshot_chunk = note  # type: ignore[method-assign]
    return sent


def same_state(world: World, *nodes: SimNode, partition: int = 0) -> bool:
    replicas = [find_replica(one, partition) for one in nodes]
    return len({(one.raft.applied, one.machine.snapshot()) if one is not None else None for one in replicas}) == 1


@pytest.mark.main_path
def test_it_comes_in_pieces_none_of_them_twice(small: None) -> None:
    world, node, dead = behind(pace=CALM)
    sent = pieces_sent(node)
    dead.start()
    world.run(3.0)
    assert same_state(world, node, dead)
    assert len(sent) > 10
    assert [chunk.position for chunk in sent] == [PIECE * number for number in range(len(sent))]
    assert len(sent) == -(-sent[0].size_bytes // PIECE)


def test_after_a_break_it_goes_on_where_it_stopped(small: None) -> None:
    world, node, dead = behind(pace=CALM)
    sent = pieces_sent(node)
    dead.start()
    world.run_until(lambda: len(sent) == 6, 3.0, "no pieces are sent")
    world.cut |= {(node.node_id, dead.node_id), (dead.node_id, node.node_id)}
    world.run(1.0)
    before = len(sent)
    world.cut.clear()
    world.run(4.0)
    assert same_state(world, node, dead)
    assert sent[before].position >= PIECE * 5, "what had arrived is not sent again"


def test_a_receiver_that_was_restarted_is_sent_it_anew(small: None) -> None:
    world, node, dead = behind(pace=CALM)
    sent = pieces_sent(node)
    dead.start()
    world.run_until(lambda: len(sent) == 6, 3.0, "no pieces are sent")
    dead.crash()
    dead.start()
    world.run(4.0)
    assert same_state(world, node, dead)
    assert [chunk.position for chunk in sent].count(0) == 2


@pytest.mark.sweep(quick=0)
def test_another_leader_goes_on_with_it(small: None) -> None:
    world, node, dead = behind(pace=CALM)
    sent = pieces_sent(node)
    dead.start()
    world.run_until(lambda: len(sent) == 6, 3.0, "no pieces are sent")
    third = next(one for one in world.nodes.values() if one not in (node, dead))
    more = pieces_sent(third)
    node.crash()
    world.run(6.0)
    assert leader(world) is third
    assert same_state(world, third, dead)
    assert more
    assert more[0].position > 0, "replicas cut at the same folds, so the snapshot is the same"


def test_the_pieces_of_one_that_entries_have_overtaken_are_let_go(small: None) -> None:
    world, node, dead = behind(pace=CALM)
    (follower,) = (one for one in world.nodes.values() if one not in (node, dead))
    assert follower.broker is not None
    snapshot_transfer, replica = follower.broker.parts.snapshots, replica_of(follower)
    # As from a leader that had trimmed its log, and is followed by one that has not.
    piece = peer_pb2.SnapshotChunk(
        group_id=replica.group_id, term=replica.raft.term, index=replica.raft.last_index + 1, size_bytes=99, data=b"x"
    )
    snapshot_transfer.on_chunk(node.node_id, piece)
    world.run(1.0)
    assert snapshot_transfer._receiving, "the rest may come yet"
    acked(world, produce(node, batch([b"beyond it"])))
    world.run(1.0)
    assert not snapshot_transfer._receiving


def test_the_pieces_for_a_replica_that_has_stopped_are_let_go(small: None) -> None:
    world, node, dead = behind(pace=CALM)
    sent = pieces_sent(node)
    dead.start()
    world.run_until(lambda: len(sent) == 6, 3.0, "no pieces are sent")
    assert dead.broker is not None
    assert dead.broker.parts.snapshots._receiving
    replica_of(dead).stop("an entry cannot be read")
    world.run(1.0)
    assert not dead.broker.parts.snapshots._receiving


@pytest.mark.sweep(quick=0)
def test_the_pieces_for_a_learner_that_was_dropped_are_let_go(small: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Seed 3228: its replica stays until the group has arrived, and that may wait for a dead node."""
    monkeypatch.setattr(snapshot_transfer, "LEADERLESS_SECONDS", 5.0)
    world = founded(make=partial(World, nodes=5), pace=CALM)
    create_topic(world, "t", 1, CONFIGS, replicas=3)
    node = leader(world)
    for number in range(40):
        acked(world, produce(node, batch([b"%03d" % number * 20])))
    world.run(2.0)
    voters = sorted(replica_of(node).voters, key=lambda voter: voter != node.node_id)  # the first is to lead
    learner, dead = (one for one in world.nodes.values() if one.node_id not in voters)
    assert node.broker is not None
    assert learner.broker is not None
    receiver = learner.broker.parts.snapshots
    node.broker.parts.snapshots._bytes_per_second = PIECE / 100.0
    reassign(world, [*voters, learner.node_id])
    world.run(12.0)
    assert receiver._receiving[replica_of(node).group_id].position == PIECE, "a slow leader is waited for"

    reassign(world, [*voters, dead.node_id])
    dead.crash()
    world.run(12.0)
    assert find_replica(learner) is not None
    assert not receiver._receiving


def test_its_pace_is_bounded(small: None) -> None:
    world, node, dead = behind()
    sent = pieces_sent(node)
    assert node.broker is not None
    node.broker.parts.snapshots._bytes_per_second = PIECE * 10.0
    dead.start()
    world.run(1.5)
    assert 10 <= len(sent) <= 17
    status = node.broker.parts.reporting.status()
    (peer,) = [peer for one in status.replicas for peer in one.peers if peer.snapshot_size_bytes]
    assert peer.node_id == dead.node_id
    assert 0 < peer.snapshot_position < peer.snapshot_size_bytes
    acked(world, produce(node, batch([b"meanwhile"])))


def test_its_pace_is_that_of_the_throttle_and_not_a_piece_in_a_tick(small: None) -> None:
    world, node, dead = behind()
    sent = pieces_sent(node)
    assert node.broker is not None
    node.broker.parts.snapshots._bytes_per_second = 4 * PIECE / world.pace.tick_seconds
    dead.start()
    world.run_until(lambda: bool(sent), 3.0, "no pieces are sent")
    world.run(4 * world.pace.tick_seconds)
    assert len(sent) > 10


@pytest.mark.sweep(quick=0)
def test_a_receiver_that_is_gone_holds_up_no_other(small: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "SENT_AT_ONCE_MAX", 1)
    world, node, gone, waiting = two_behind()
    sent = pieces_sent(node)
    gone.start()
    world.run_until(lambda: len(sent) == 6, 3.0, "no pieces are sent")
    gone.crash()
    waiting.start()
    world.run(5.0)
    assert same_state(world, node, waiting)
    gone.start()
    world.run(5.0)
    assert same_state(world, node, gone)


def test_a_receiver_whose_disk_hangs_holds_up_no_other(small: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "SENT_AT_ONCE_MAX", 1)
    world, node, hanging, waiting = two_behind()
    sent = pieces_sent(node)
    hanging.start()
    group_id = replica_of(node).group_id
    world.run_until(lambda: any(one.group_id == group_id for one in sent), 5.0, "no pieces are sent")
    hanging.hold_syncs()
    waiting.start()
    world.run_until(lambda: same_state(world, node, waiting), 10.0, "it waits for the disk of another node")


def test_a_piece_that_was_damaged_on_the_way_is_no_reason_to_take_it_over(small: None) -> None:
    world, node, dead = behind(pace=CALM)
    assert node.broker is not None
    outbox = node.broker.outbox
    send = outbox.snapshot_chunk
    damaged: list[int] = []

    def damage(peer: int, chunk: peer_pb2.SnapshotChunk) -> None:
        if chunk.position == PIECE * 3 and chunk.data and not damaged:
            damaged.append(chunk.position)
            chunk.data = bytes(len(chunk.data))
        send(peer, chunk)

    outbox.snapshot_chunk = damage  # type: ignore[method-assign]
    dead.start()
    world.run(5.0)
    assert damaged
    assert same_state(world, node, dead)


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("seed", range(6))
def test_a_crash_while_it_is_installed_leaves_the_old_log_or_the_new_one(small: None, seed: int) -> None:
    world, node, dead = behind(pace=CALM)
    sent = pieces_sent(node)
    dead.start()
    world.run_until(lambda: len(sent) > 5 and sent[-1].position + PIECE >= sent[-1].size_bytes, 3.0, "no last piece")
    for _ in range(seed * 3):
        world.step()
    dead.crash()
    dead.start()
    world.run(4.0)
    assert same_state(world, node, dead)


@pytest.mark.sweep(quick=0)
def test_a_crash_after_a_snapshot_of_the_catalogue_leaves_no_replica_of_a_deleted_topic(small: None) -> None:
    world, _ = with_topic(pace=CALM)
    world.run(1.0)
    gone = others(world, decider(world))[0]
    group_id = replica_of(gone).group_id
    gone.crash()
    world.run(3.0)
    delete_topic(world, "t")
    for number in range(6):
        create_topic(world, f"later{number}", 1)
    world.run(5.0)
    gone.start()
    broker = gone.broker
    assert broker is not None
    assert group_id in broker.multi.replicas
    # The power goes between the write of the snapshot and the next one, with which the replica would go.
    broker.replica_manager.on_installed = lambda index: ([], [])  # type: ignore[method-assign]
    world.run_until(lambda: broker.parts.snapshots.installed > 0, 10.0, "no snapshot comes")
    world.run(0.3)
    gone.crash()
    gone.start()
    world.run(3.0)
    assert gone.broker is not None
    assert gone.broker.catalogue.topic("t") is None
    assert group_id not in gone.broker.multi.replicas


def delete_topic(world: World, name: str) -> None:
    """Have a topic deleted."""
    answers: list[pb.DeleteTopicResponse] = []
    node = decider(world)
    assert node.broker is not None
    node.broker.parts.admin.delete_topic(pb.DeleteTopicRequest(name=name), answers.append)
    node.pump()
    assert not answer(world, answers).HasField("error")


def unreadable(monkeypatch: pytest.MonkeyPatch, node: SimNode, partition: int = 0) -> None:
    """Let a node fail to read the folds of a partition."""

    def fail(index: int) -> bytes:
        raise StorageCorrupt(f"the block with the fold at {index} does not fit its checksum")

    monkeypatch.setattr(replica_of(node, partition).snapshots, "read", fail)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("gone", [False, True])
def test_a_leader_that_cannot_read_what_its_log_begins_with_lets_another_one_send_it(
    small: None, monkeypatch: pytest.MonkeyPatch, gone: bool
) -> None:
    world, node, dead = behind(pace=CALM)
    kept = replica_of(node).snapshots
    if gone:
        assert len(kept.indexes) > 1, "a later one is no substitute: the records between would be missing"
        del kept.indexes[0]
    else:
        unreadable(monkeypatch, node)
    dead.start()
    world.run_until(lambda: leader(world) is not node, 4.0, "it goes on leading")
    world.run_until(lambda: same_state(world, leader(world), dead), 4.0, "nobody sends the snapshot")
    assert node.running, "it goes on"


@pytest.mark.sweep(quick=0)
def test_a_leader_that_cannot_read_what_its_log_begins_with_hands_over_whenever_it_is_needed(
    small: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    world, node, dead = behind(pace=CALM)
    monkeypatch.setattr(Retention, "_check", lambda *_, **__: False)  # or the next trim cuts what is damaged
    unreadable(monkeypatch, node)
    dead.start()
    world.run_until(lambda: leader(world) is not node, 4.0, "it goes on leading")
    world.run_until(lambda: same_state(world, leader(world), dead), 4.0, "nobody sends the snapshot")
    world.run_until(lambda: leader(world) is node, 15.0, "it is preferred, and does not lead again")
    dead.crash()
    dead.database.move("lost")
    dead.start()
    world.run_until(lambda: same_state(world, leader(world), dead), 30.0, "nobody sends it the second time")


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("number", range(3))
def test_leadership_comes_to_the_only_one_that_can_read_what_the_log_begins_with(
    small: None, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    world, _, dead, _ = two_behind()
    running = [node for node in world.nodes.values() if node.running]
    sound = running.pop(number)
    for node in running:
        unreadable(monkeypatch, node)
    dead.start()
    world.run_until(lambda: same_state(world, sound, dead), 10.0, "nobody sends the snapshot")


@pytest.mark.sweep(quick=0)
def test_a_snapshot_that_cannot_be_read_holds_up_no_other(small: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "SENT_AT_ONCE_MAX", 1)
    monkeypatch.setattr(snapshot_transfer.SnapshotTransfer, "_hand_over", lambda *_: None)  # nobody else may lead
    world, _, dead = behind(partitions=3, pace=CALM)
    led_by = [leader(world, partition) for partition in range(3)]
    node = max(led_by, key=led_by.count)  # by two nodes, so one leads two at least
    *damaged, sound = [partition for partition in range(3) if led_by[partition] is node]
    for partition in damaged:
        unreadable(monkeypatch, node, partition)
    dead.start()
    world.run_until(lambda: same_state(world, node, dead, partition=sound), 10.0, "nobody sends the other one")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("replicas", [1, 3])
def test_the_only_replica_is_copied_whole_though_the_fold_that_its_log_begins_with_is_lost(
    small: None, monkeypatch: pytest.MonkeyPatch, replicas: int
) -> None:
    world = founded(pace=CALM)
    create_topic(world, "t", 1, {"retention.bytes": "4000", "max.message.bytes": "900"}, replicas=replicas)
    node = leader(world)
    for number in range(80):
        acked(world, produce(node, batch([b"%03d" % number * 20])))
    world.run(2.0)
    monkeypatch.setattr(Retention, "_check", lambda *_, **__: False)
    node.stop()  # then the next start has no trims to carry out again
    node.start()
    world.run(3.0)
    replica = replica_of(node)
    start = replica.log_start_offset
    values = values_on(world, node, start=start)
    node.crash()
    assert node.database.storage is not None
    node.database.storage.damage(Family.STATE, state_key(replica.group_id, replica.snapshots.indexes[0]), None)
    node.start()
    world.run(3.0)
    reassign(world, [node.node_id])  # where it was not the only one before
    settled(world)
    reassign(world, [others(world, node)[0].node_id])
    settled(world)
    assert leader(world) is not node
    assert values_on(world, leader(world), start=start) == values


def has_caught_up(node: SimNode, partitions: int = 1) -> bool:
    return all(replica_of(node, partition).raft.first_index > 20 for partition in range(partitions))


def keep_full(world: World, node: SimNode, seconds: float) -> None:
    """From now on other groups keep the bulk lanes to a node so full that everything waits this long."""
    world.faults.delay_min = world.faults.delay_max
    world.faults.bulk_bytes_per_second = 1e6

    def fill(size_bytes: float) -> None:
        for other in others(world, node):
            world.send(other, node.node_id, Lane.BULK, Packet(size_bytes=int(size_bytes)))
        world.after(0.1, partial(fill, 0.1e6))

    fill(seconds * 1e6)


@pytest.mark.sweep(quick=0)
@pytest.mark.usefixtures("small")
def test_a_piece_that_waits_longer_than_its_sender_is_not_sent_again() -> None:
    world, node, dead = behind(pace=CALM)
    sent = pieces_sent(node)
    dead.start()
    keep_full(world, dead, 1.5 * snapshot_transfer.RESEND_SECONDS)
    world.run_until(lambda: has_caught_up(dead), 60.0, "no snapshot comes")
    assert len(sent) == len({one.position for one in sent}) > 5


@pytest.mark.sweep(quick=0)
@pytest.mark.usefixtures("small")
def test_more_snapshots_than_are_sent_at_once_come_over_a_link_that_is_never_empty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshot_transfer, "SENT_AT_ONCE_MAX", 1)
    monkeypatch.setattr("quorumlog.chaos.sim.cluster.node.PIECE_SIZE_BYTES", 1000)
    world, _, dead = behind(6, pace=CALM)
    dead.start()
    keep_full(world, dead, 1.5 * snapshot_transfer.RESEND_SECONDS)
    world.run_until(lambda: has_caught_up(dead, 6), 40.0, "not all snapshots come")


@pytest.mark.sweep(quick=0)
@pytest.mark.usefixtures("small")
def test_a_log_is_not_cut_beyond_a_snapshot_that_is_on_its_way(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "PATIENCE_SECONDS", 2.0)  # less than all its pieces take
    world, node, dead = behind(pace=CALM)
    dead.start()
    keep_full(world, dead, 0.3)
    for _ in range(100):
        acked(world, produce(node, batch([bytes(100)])))
        world.run(0.1)
    assert dead.broker is not None
    assert dead.broker.parts.snapshots.installed == 1
    assert replica_of(node).applied - replica_of(dead).applied < 20
