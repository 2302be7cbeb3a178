"""Old data is read in threads. These cases count what the event loop reads itself."""

import sys
from collections import Counter

import pytest

from quorumlog.chaos.sim.cluster.node import _ColdReads
from quorumlog.chaos.sim.cluster.storage import SimStorage
from quorumlog.node.replica import snapshots
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.node.storage.log import raft_log
from tests.simulation.helpers.compaction import EAGER, put
from tests.simulation.helpers.leadership import behind
from tests.simulation.helpers.stored_bytes import set_limit
from tests.simulation.scenes import acked, batch, leader, others, produce, replica_of, values_on, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

DOCUMENTED = {"take_snapshot", "truncate", "repair_entries", "__init__", "start"}
"""The functions under which docs/contributors/storage.md lets the loop read."""


@pytest.fixture
def loop_reads(monkeypatch):
    """The other reads of logs and snapshots by nodes outside their threads, by call stack."""
    counts, submit = Counter(), _ColdReads.submit

    def submit_marked(self, read, done):
        def in_thread(storage):
            return read(storage)

        submit(self, in_thread, done)

    def counted(read):
        def count(storage, family, *args, **options):
            frame, names = sys._getframe(1), []
            while frame is not None and frame.f_globals["__name__"].startswith(("quorumlog.", __name__)):
                names.append(frame.f_code.co_name)
                frame = frame.f_back
            if family is not Family.META and {"in_thread", "corrupt", *DOCUMENTED}.isdisjoint(names):
                counts[" < ".join(names[:12])] += 1
            return read(storage, family, *args, **options)

        return count

    monkeypatch.setattr(_ColdReads, "submit", submit_marked)
    for name in ("get_many", "scan"):
        monkeypatch.setattr(SimStorage, name, counted(getattr(SimStorage, name)))
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", 500)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 4)
    return counts


def uncached(**options):
    world, _ = with_topic(**options)
    world.faults.read_max = 0.01
    for broker in world.brokers().values():
        broker.multi.tails.size_bytes_max = 0
    return world


def test_a_new_leader_applies_a_backlog_and_knows_its_duplicates(loop_reads):
    world, values = uncached(), [b"%d" % number for number in range(10)]
    batches = [batch([value], producer_id=1, sequence=number) for number, value in enumerate(values)]
    old = leader(world)
    acked(world, [produce(old, one) for one in batches][-1])
    old.crash()
    new = leader(world)
    assert acked(world, produce(new, batches[-1], attempt=1)).base_offset == 9
    assert values_on(world, new) == values
    assert not loop_reads
    replica_of(new).log.locate(0)
    assert loop_reads, "a read on the loop is counted"


def test_retention_cuts_logs_and_a_snapshot_is_sent(loop_reads):
    world, _, dead = behind()
    dead.start()
    world.run_until(lambda: replica_of(dead).high_watermark == 40, 10, "it stays behind")
    assert dead.broker.parts.snapshots.installed
    assert not loop_reads


def test_a_topic_is_compacted_and_measured_for_its_quota(loop_reads):
    world = uncached(configs=EAGER)
    set_limit(world, 1 << 20)
    put(world, *"abababab")
    world.run_until(lambda: replica_of(leader(world)).log.first_index() > 8, 10, "nothing is freed")
    assert not loop_reads


def test_a_peer_is_sent_an_entry_that_it_has_lost(loop_reads):
    world = uncached()
    acked(world, produce(leader(world), batch([b"lost"])))
    world.run(0.5)
    replica = replica_of(node := others(world, leader(world))[0])
    node.storage.corrupt(Family.LOG, [log_key(replica.group_id, replica.applied)])
    replica.note_damage(replica.applied)
    world.run_until(lambda: not replica.log.has_damage, 10, "the entry stays damaged")
    assert values_on(world, node) == [b"lost"]
    assert not loop_reads
