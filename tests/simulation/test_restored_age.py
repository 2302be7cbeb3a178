"""Retention counts the age of restored and promoted records from the time when their topic opened."""

import random

import pytest

from quorumlog.proto import backup_pb2 as bp
from quorumlog.tools.backup.replay import Replay
from tests.simulation.helpers import compaction
from tests.simulation.helpers.backup import ask, import_all, import_cluster
from tests.simulation.helpers.unread import log_start, pass_days
from tests.simulation.scenes import founded, restart, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def restored_after(days, source, configs):
    checkpoint = ask(source, "checkpoint", bp.CheckpointRequest())
    last = checkpoint.last
    read = bp.ExportLogRequest(first_index=checkpoint.first_index, last_index=last.index, checkpoint=last)
    saved = bp.LogEntries.FromString(ask(source, "export_log", read).entries).entries
    world = founded(2)
    pass_days(world, days)
    import_cluster(world, topic=bp.ImportTopic(create={"name": "t", "configs": configs}, topic_id=b"t" * 16))
    entries = Replay(checkpoint.state, last.index, checkpoint.state.timers, {}).entries(saved)
    import_all(world, list(entries), random.Random(1))
    return world


@pytest.mark.main_path
def test_default_retention_begins_anew():
    source, _ = with_topic()
    compaction.put(source, "abc")
    world = restored_after(30, source, {})
    for node in list(world.nodes.values()):
        restart(world, node)
    pass_days(world, 36, seconds=5)
    assert log_start(world) == 0
    pass_days(world, 38)
    assert log_start(world) == 3


def test_a_set_retention_begins_anew_and_is_then_on_time():
    source, _ = with_topic()
    compaction.put(source, "abc")
    world = restored_after(30, source, {"retention.ms": "20000"})
    world.run(15)
    assert log_start(world) == 0
    world.run(10)
    assert log_start(world) == 3


def test_a_tombstone_begins_anew():
    source, _ = with_topic(configs=compaction.EAGER | {"delete.retention.ms": "86400000"})
    compaction.put(source, "a")
    compaction.put(source, "a", value=None)
    compaction.put(source, "b")
    compaction.wait_for_compaction(source)
    world = restored_after(30, source, compaction.EAGER | {"delete.retention.ms": "86400000"})
    world.run(3)
    assert compaction.offsets_on_all_replicas(world) == [1, 2]
    pass_days(world, 32)
    assert compaction.offsets_on_all_replicas(world) == [2]
