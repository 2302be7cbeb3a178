"""A partition is exported while it is cleaned, and imported through failovers and repeated requests."""

import random

import pytest

from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import PartitionSnapshot, RestoreControl, StoreTimers, TimersSnapshot
from quorumlog.tools.backup.replay import Replay
from tests.simulation.helpers.backup import ask, content, import_all, import_cluster, request_for, restoring
from tests.simulation.helpers.compaction import (
    EAGER,
    alter,
    keyed,
    offsets_on_all_replicas,
    put,
    rows_on,
    small_segments,  # noqa: F401
    wait_for_compaction,
)
from tests.simulation.scenes import acked, answer, founded, leader, produce, replica_of, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", [1, 2])
def test_a_checkpoint_outlives_cleaning_and_is_imported_exactly_once(seed):
    source, _ = with_topic(seed, configs=EAGER)
    put(source, "abcdefgh", "ab", "ijklmnop", "ci")
    wait_for_compaction(source)
    alter(source, {"min.compaction.lag.ms": "3600000"})
    put(source, "a", "qr", "a", "s")
    expected, checkpoint = content(source), ask(source, "checkpoint", bp.CheckpointRequest())
    alter(source, {"min.compaction.lag.ms": "0"})
    wait_for_compaction(source)
    read = bp.ExportLogRequest(
        first_index=checkpoint.first_index, last_index=checkpoint.last.index, checkpoint=checkpoint.last
    )
    saved = bp.LogEntries.FromString(ask(source, "export_log", read).entries).entries
    ask(source, "checkpoint", bp.CheckpointRequest(release=True))
    source.run(1)
    assert ask(source, "export_log", read).error.code == pb.OUT_OF_RANGE

    world, replay = restoring(seed), Replay(checkpoint.state, checkpoint.last.index, checkpoint.state.timers, {})
    import_all(world, list(replay.entries(saved)), random.Random(seed))
    assert content(world) == expected
    assert len({replica_of(node).partition.snapshot() for node in world.nodes.values()}) == 1
    alter(world, EAGER)
    wait_for_compaction(world)
    assert offsets_on_all_replicas(world) == offsets_on_all_replicas(source)


@pytest.mark.sweep(quick=0)
def test_a_huge_start_offset_and_a_timer_that_is_overdue():
    world, start = restoring(1), 10**10
    state = PartitionSnapshot(next_offset=start, log_start_offset=start)
    entries = list(Replay(state, 0, TimersSnapshot(), {}).entries([]))
    timer = StoreTimers(ids=[1], due_ms=[1], records=[pb.Record(value=b"due").SerializeToString()])
    entries.insert(1, bp.LogEntry(timers=timer))
    import_all(world, entries, random.Random(1))
    world.run(2)
    assert [(row.offset, row.value) for row in rows_on(world, leader(world), start)] == [(start, b"due")]
    assert acked(world, produce(leader(world), keyed("a"))).base_offset == start + 1
    assert ask(world, "import_log", request_for(entries, 0)).error.code == pb.TOPIC_EXISTS


def test_queues_without_an_id_get_unused_ones_and_keep_them_when_the_request_is_repeated():
    world, seen = founded(1), []
    for name in "aab":
        queues = [pb.Queue(name=f"{name}{number}") for number in (1, 2)]
        topic = bp.ImportTopic(create=pb.CreateTopicRequest(name=name), topic_id=name.encode() * 16, queues=queues)
        import_cluster(world, topic=topic)
        seen.append({queue.queue_id for queue in world.nodes[1].broker.catalogue.queues.values()})
    assert seen[0] == seen[1]
    assert len(seen[2] - {0}) == 4


def test_clients_and_malformed_entries_are_refused_during_a_restore():
    world, begin = restoring(1), bp.LogEntry(control=RestoreControl(begin=True))
    assert answer(world, produce(leader(world), keyed("a"))).error.code == pb.NOT_YET_AVAILABLE
    assert ask(world, "import_log", request_for([begin], 0)).imported == 1
    for entry in (
        begin,
        bp.LogEntry(),
        bp.LogEntry(batch=pb.RecordBatch(crc=1)),
        bp.LogEntry(batch=pb.RecordBatch(base_offset=5)),
        bp.LogEntry(segment=bp.Segment()),
        bp.LogEntry(timers=StoreTimers(ids=[1])),
        bp.LogEntry(control=RestoreControl(state=PartitionSnapshot(next_offset=9))),
    ):
        assert ask(world, "import_log", request_for([entry], 1)).error.code == pb.BATCH_INVALID
