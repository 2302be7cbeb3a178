"""Links that are full or long, disks that are slow and load that never ends cost what they must, and no more."""

from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.stage import WatchedNode
from quorumlog.chaos.sim.cluster.watching import Watcher
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import LogIndex, Message, MessageType
from tests.simulation.helpers.disks import lose_database
from tests.simulation.helpers.links import under_load
from tests.simulation.scenes import acked, answer, batch, leader, leaders, others, produce, replica_of, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

BATCH_SIZE_BYTES = 9000
BATCHES_PER_SECOND = 1.5
"""What a link carries. As batches of 900 kB on 10 Mbit: each is on its way for several heartbeats."""


def slow_links(partitions: int, queued_max: int = 64) -> World:
    world, _ = with_topic(partitions=partitions, pace=Pace())
    world.run(11.0)  # the preferred leaders lead
    world.faults.delay_min = world.faults.delay_max  # as on a stream, nothing is overtaken within its lane
    world.faults.bulk_bytes_per_second = BATCHES_PER_SECOND * BATCH_SIZE_BYTES
    world.faults.bulk_queue_size_bytes = queued_max * BATCH_SIZE_BYTES
    return world


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("partitions", "queued_max"), [(1, 64), (12, 2), (12, 64)])
def test_a_link_that_is_full_carries_entries_and_not_copies_of_them(partitions: int, queued_max: int) -> None:
    world, records = slow_links(partitions, queued_max), batch([bytes(BATCH_SIZE_BYTES)])
    flying: dict[int, list[pb.ProduceResult]] = {}
    count, seconds = 0, 20
    for _ in range(100 * seconds):
        for partition in range(partitions):
            if results := flying.get(partition):
                acked(world, results)
                count += 1
            if results != []:
                flying[partition] = produce(leader(world, partition), records, partition=partition)
        world.run(0.01)
    assert bool(world.counts["packets_dropped"]) == (queued_max == 2)
    assert count > 0.8 * min(partitions, len(world.nodes)) * BATCHES_PER_SECOND * seconds


def test_a_probe_is_sent_once_however_many_heartbeats_are_answered_meanwhile() -> None:
    world = slow_links(1)
    node = leader(world)
    peer = others(world, node)[0]
    results = produce(node, batch([bytes(BATCH_SIZE_BYTES)]))
    world.break_stream(node, peer)
    acked(world, results)
    acked(world, produce(node, batch([b"small"])))
    world.run(1.5 / BATCHES_PER_SECOND)  # the probe waits behind what was lost
    assert replica_of(peer).raft.last_index == replica_of(node).raft.last_index


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("sync_seconds", [1.0, 3.0])
def test_a_leader_is_elected_on_disks_whose_syncs_take_as_long_as_an_election_timeout(sync_seconds: float) -> None:
    world, _ = with_topic(pace=Pace())
    world.faults.sync_min = world.faults.sync_max = sync_seconds
    leader(world).crash()
    # A term takes about four syncs. The sixth is given time for them, and its first commit takes up to four more.
    world.run_until(lambda: bool(leaders(world)), 30 * sync_seconds, "nobody is elected")


def test_a_read_whose_heartbeats_were_lost_is_confirmed_under_load() -> None:
    world = under_load(0.03, 0.02)
    node, answers = leader(world), list[bool]()
    assert node.broker is not None
    replica_of(node).read_index(answers.append)
    node.broker.multi.touch(replica_of(node))
    node.pump()
    for peer in others(world, node):
        world.break_stream(node, peer)
    assert answer(world, answers)


def test_a_replica_leaves_repair_under_load_though_the_heartbeat_that_lets_it_was_lost() -> None:
    world = under_load(0.03, 0.02)
    node = leader(world)
    peer = others(world, node)[0]

    class Loses(Watcher):
        def on_said(self, _: WatchedNode, group_id: int, message: Message) -> None:
            if group_id == replica_of(node).group_id and message.type is MessageType.HEARTBEAT and message.nonce:
                world.watchers.remove(self)
                world.after(0.001, partial(world.break_stream, node, peer))

    loses = Loses()
    world.watchers.append(loses)
    lose_database(peer)
    world.run_until(lambda: loses not in world.watchers, 10.0, "no leader is confirmed for it")
    world.run_until(lambda: replica_of(peer).counting, 10.0, "it stays in repair")


@pytest.mark.sweep(quick=0)
def test_the_preferred_leader_gets_its_group_back_under_load_on_long_links() -> None:
    world = under_load(0.7, 0.05)
    preferred = leader(world)
    preferred.crash()
    world.run(10.0)
    term = replica_of(leader(world)).raft.term
    preferred.start()
    world.run(20.0)
    assert leader(world) is preferred
    assert replica_of(preferred).raft.term == term + 1


@pytest.mark.sweep(quick=0)
def test_a_preferred_leader_whose_disk_is_too_slow_to_take_over_does_not_depose_the_leader_again_and_again() -> None:
    world = under_load(0.002, 4.0)
    preferred = leader(world)
    preferred.crash()
    world.run(3.0)
    world.faults.sync_min = world.faults.sync_max = 0.002
    preferred.sync_slowness = 750.0
    preferred.start()
    term = replica_of(leader(world)).raft.term
    world.run(100.0)
    assert replica_of(leader(world)).raft.term <= term + 4


@pytest.mark.sweep(quick=0)
def test_a_slow_link_carries_mended_entries_and_not_copies_of_them() -> None:
    world, count, seconds_each = slow_links(1), 10, 4.0
    node = leader(world)
    for _ in range(count):
        acked(world, produce(node, batch([bytes(BATCH_SIZE_BYTES)])))
    world.run(1.0)
    world.faults.bulk_bytes_per_second = BATCH_SIZE_BYTES / seconds_each
    hurt = replica_of(others(world, node)[0])
    for back in range(count):
        hurt.note_damage(LogIndex(hurt.raft.last_index - back))
    world.run_until(lambda: not hurt.log.has_damage, 2 * count * seconds_each, "they are not mended")
