"""No record that the log has dropped stays in its history, in cases that the model test draws too rarely."""

import asyncio

import pytest

from quorumlog import InvalidRequest
from quorumlog.archive.disk import DiskStore
from quorumlog.archive.links import Stage
from quorumlog.tools.archiver.continuation import Choice, plan_continuation
from quorumlog.tools.archiver.partition import PartitionArchiver
from quorumlog.tools.archiver.progress import ChainEnd
from quorumlog.tools.archiver.source import logs_of
from quorumlog.tools.archiver.stops import ArchiveDiverged
from tests.tools.archiver.model_cluster import Entry, ModelCluster, ModelGroup, ModelLog


class Scene:
    """A topic of one partition, and its archive."""

    def __init__(self, folder):
        self.store = DiskStore(folder)
        self.cluster = ModelCluster(b"first", 1000, [ModelLog()])
        self.chain = logs_of(self.cluster.description)[0].life

    @property
    def log(self):
        return self.cluster.logs[0]

    def append(self, *values, **fields):
        self.log.entries += [Entry(epoch=1, appended_ms=1, value=value, **fields) for value in values]

    def archive(self, file_bytes=1 << 20):
        log = logs_of(self.cluster.description)[0]
        archiver = PartitionArchiver(self.cluster, self.store, log, [Stage(self.chain, start=0)])
        asyncio.run(archiver.check())
        asyncio.run(archiver.write_file(file_bytes, asyncio.Lock()))
        self.log.commits["own"] = ChainEnd(archiver.position, archiver.newest_path)

    def joint(self, **choice):
        group = ModelGroup(self.cluster, "own")
        planning = plan_continuation(self.cluster, self.store, group, self.cluster.description, Choice(**choice))
        return asyncio.run(planning).joints[0].offset


@pytest.fixture
def scene(tmp_path):
    return Scene(tmp_path)


def test_naming_the_chain_does_not_say_where_the_backup_ended(scene):
    scene.append(b"archived")
    scene.archive()
    scene.append(b"backed up")
    backup = scene.cluster.restored(now_ms=2000)
    scene.append(*[b"dropped"] * 3)
    scene.archive()
    scene.cluster = backup
    scene.append(*[b"new"] * 3)
    scene.log.delete_before(4)
    for chain in None, scene.chain.name:
        with pytest.raises(InvalidRequest, match="from offset 1 on"):
            scene.joint(chain=chain)
        assert scene.joint(chain=chain, offsets={0: 2}) == 2


def test_a_shared_record_proves_nothing_of_a_transaction_that_ended_after_it(scene):
    scene.append(b"aborted by the restore", transaction=1)
    scene.append(b"shared")
    backup = scene.cluster.restored(now_ms=2000)
    scene.append(b"", transaction=1, commits=True)
    scene.archive()
    scene.cluster = backup
    scene.log.delete_before(1)
    with pytest.raises(InvalidRequest, match="nothing proves"):
        scene.joint()


def test_a_commit_proves_nothing_if_a_record_below_it_differs(scene):
    scene.append(b"dropped", b"dropped", b"dropped")
    scene.archive()
    scene.log.recover(end=0, now_ms=2000)  # the commit survives it
    scene.append(b"new", b"new", b"new")
    scene.cluster = scene.cluster.restored(now_ms=3000)
    scene.log.delete_before(1)
    with pytest.raises(InvalidRequest, match="nothing proves"):
        scene.joint()


def test_a_recovery_that_keeps_an_archived_record_but_loses_its_commit_stops_the_archiver(scene):
    scene.append(b"aborted after the recovery", transaction=1)
    scene.append(b"", transaction=1, commits=True)
    scene.archive(file_bytes=1)  # the file ends before the marker
    scene.log.recover(end=1, now_ms=2000)
    scene.log.entries.append(Entry(scene.log.epoch, appended_ms=2000, transaction=1, commits=False))
    with pytest.raises(ArchiveDiverged):
        scene.archive()
    assert scene.joint() == 0
