"""After a restore or a recovery, no archiver trims until each archive has compared the log with its files."""

import pytest

from quorumlog.common.findings.archives import RUNNING, Report
from quorumlog.proto import client_pb2 as pb
from tests.simulation.consumers import call
from tests.simulation.helpers.recovering import recovered
from tests.simulation.helpers.unread import commit, log_start
from tests.simulation.scenes import acked, batch, leader, others, produce, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

OWN = "quorumlog-archive-own"
OTHER = "quorumlog-archive-other"
REPORT = Report(RUNNING, "t/00-1/0/00000000000000000000.parquet").to_metadata()


def append(world):
    """Append two records, and return their leader epoch."""
    return acked(world, produce(leader(world), batch([b"a", b"b"]))).leader_epoch


def trim(world, leader_epoch):
    copied = pb.CopiedLog(end_offset=2, leader_epoch=leader_epoch, group=OWN)
    request = pb.DeleteRecordsRequest(topic="t", before_offset=2, copied=copied)
    return call(world, lambda api: api.delete_records, request, leader(world))


def test_a_recovery_that_keeps_all_archived_offsets_still_stops_each_trim_until_all_have_compared():
    world, _ = with_topic()
    before = append(world)
    commit(world, OTHER, 2, leader_epoch=before, metadata=REPORT)
    world.run(0.5)
    survivor = leader(world)
    lost = others(world, survivor)
    for node in lost:
        node.crash()
    world.run(3.0)
    recovered(world, survivor, "t")
    for node in lost:
        node.start()
    world.run(5.0)
    after = append(world)

    assert trim(world, before).error.code == pb.DIVERGED
    assert trim(world, after).held_by.name == OTHER
    assert log_start(world) == 0
    commit(world, OTHER, 2, leader_epoch=after, metadata=REPORT)
    assert trim(world, after).log_start_offset == 2


def test_a_commit_that_was_restored_without_its_epoch_holds_all_records():
    world, _ = with_topic()
    epoch = append(world)
    commit(world, OTHER, 2, metadata=REPORT)
    assert trim(world, epoch).held_by.name == OTHER
    assert log_start(world) == 0
    commit(world, OTHER, 2, leader_epoch=epoch, metadata=REPORT)
    assert trim(world, epoch).log_start_offset == 2
