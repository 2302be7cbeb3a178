"""A disk that is nearly full: records are refused in time. One that is full: the node ends, the others go on."""

import os
import resource
import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from dev.bench.storage import FOREVER, Logs
from quorumlog.node.config.fields import DISK_FREE_BYTES_MIN
from quorumlog.node.errors import StorageBusy
from quorumlog.node.storage.kv.interface import DiskSpace, Family, WriteBatch
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.kv.rocks_options import MemoryBudget
from quorumlog.proto import client_pb2 as pb
from tests.harness.cluster import Cluster, MakeCluster
from tests.harness.node import NodeProcess
from tests.harness.stream import Stream, check_everywhere
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

ROOM_BYTES = 64 << 10
"""By which the longest file may still grow once growth is forbidden."""
SOME = 50
GROUPS = range(1, 9)


def produce(node: NodeProcess, topic: str) -> pb.ProduceResult:
    rows = pb.Rows(records=[pb.Record(value=b"x")])
    request = pb.ProduceRequest(batches=[pb.PartitionBatch(topic=topic, rows=rows)])
    (result,) = node.log.ProduceOnce(request, timeout=20.0).results
    return result


def test_records_are_refused_before_the_disk_is_full(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(nodes=1).up()
    (node,) = cluster.processes
    cluster.create_topic("nearly-full")
    assert not produce(node, "nearly-full").HasField("error")
    assert node.stop() == 0
    node.configure(disk_free_bytes_min=1 << 60)
    node.start()
    cluster.until_ready()

    error = produce(node, "nearly-full").error
    assert error.code == pb.STORAGE_FULL
    assert error.outcome == pb.NOT_APPENDED
    assert error.retriable
    for word in ("node 1", str(node.data), f"disk_free_bytes_min = {1 << 60}"):
        assert word in error.message
    assert "free disk space or shorten the retention" in error.hint
    assert [record.value for record in node.read("nearly-full", 0, 1)] == [b"x"], "reading goes on"
    cluster.create_topic("another")  # as does everything that may be needed to make room
    status = node.status()
    assert status is not None
    (finding,) = status.findings
    assert (finding.severity, finding.subject, finding.message) == (pb.PROBLEM, "node 1", error.message)
    assert finding.fix == "free disk space, or shorten the retention of topics"
    assert f"the disk of {node.data} has only" in node.output()

    assert node.stop() == 0
    node.configure()
    node.start()
    cluster.until_ready()
    assert not produce(node, "nearly-full").HasField("error")
    assert [record.value for record in node.read("nearly-full", 0, 2)] == [b"x", b"x"], "what was refused is not there"


@pytest.mark.sweep(quick=0)
def test_a_large_quarantine_is_reported_until_it_is_deleted(make_cluster):
    cluster = make_cluster(1).up()
    node = cluster.node(1)
    assert node.stop() == 0
    former = node.data / "quarantine" / "former"
    former.mkdir(parents=True)
    with (former / "sparse").open("wb") as file:
        file.truncate(shutil.disk_usage(node.data).total // 10)
    node.start()
    cluster.until_ready()

    def is_reported():
        return "LARGE_QUARANTINE" in {one.code for one in node.status().findings}

    until(is_reported, "the quarantine is reported")
    shutil.rmtree(former.parent)
    until(lambda: not is_reported(), "the finding ends")


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("small_disk", [1200 << 20], indirect=True)
def test_a_database_has_room_to_go_on_and_to_be_trimmed_once_records_are_refused(small_disk: Path) -> None:
    storage = RocksStorage(small_disk / "db")
    storage.begin_compaction()
    value = os.urandom(256 << 10)
    index = 0

    def append() -> None:
        nonlocal index
        index += 1
        for group in GROUPS:
            batch = storage.new_batch()
            batch.put(Family.LOG, log_key(group, index), value)
            write_when_ready(storage, batch)

    while shutil.disk_usage(small_disk).free >= DISK_FREE_BYTES_MIN:
        append()
    for eighths in range(1, 9):
        end = index * eighths // 8
        batch = storage.new_batch()
        for group in GROUPS:
            batch.delete_range(Family.LOG, log_key(group, 0), log_key(group, end))
        write_when_ready(storage, batch)
        storage.reclaim(Family.LOG, [(log_key(group, 0), log_key(group, end)) for group in GROUPS])
        append()  # fails if a compaction has
    storage.close()
    RocksStorage(small_disk / "db").close()
    assert shutil.disk_usage(small_disk).free > DISK_FREE_BYTES_MIN


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("small_disk", [256 << 20], indirect=True)
def test_blob_files_are_rewritten_in_steps_that_fit_on_the_disk(small_disk: Path) -> None:
    with closing(RocksStorage(small_disk / "db", memory=MemoryBudget(log_memtable_bytes=4 << 20))) as storage:
        storage.begin_compaction()
        storage.enable_blob_files()
        node = Logs(storage, 4, 64 << 10)
        node.append(200 << 20)
        node.retain([0, FOREVER, FOREVER, FOREVER])  # more has to be copied than is free
        while storage.collect_garbage(DiskSpace(shutil.disk_usage(small_disk).free, 256 << 20, DISK_FREE_BYTES_MIN)):
            pass
        assert storage.size_bytes() < 1.05 * sum(log.size_bytes for log in node.logs)


def write_when_ready(storage: RocksStorage, batch: WriteBatch) -> None:
    def written() -> bool:
        try:
            storage.write(batch)
        except StorageBusy:
            return False
        return True

    until(written, "the database keeps up")


@pytest.fixture
def cramped(make_cluster: MakeCluster, small_disk: Path) -> Cluster:
    """Three nodes, the data of node 1 on the small disk; its own guard is off, as if another program filled it."""
    cluster = make_cluster()
    cluster.node(1).configure(data=str(small_disk / "data"), disk_free_bytes_min=0)
    return cluster.up()


either_role = pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])


@either_role
@pytest.mark.sweep(quick=1)
def test_full_disk_ends_one_node_and_loses_nothing(cramped: Cluster, small_disk: Path, leads: bool) -> None:
    filler = small_disk / "filler"

    def lift() -> None:
        filler.unlink()

    fail_writes(cramped, leads, lambda: fill(filler), "No space left on device", lift, data=small_disk / "data")


@either_role
@pytest.mark.sweep(quick=0)
def test_writes_that_fail_end_one_node_and_lose_nothing(own_cluster: Cluster, leads: bool) -> None:
    """As above wherever it runs: files of node 1 may grow no further, which its database meets like a full disk."""
    node = own_cluster.node(1)

    def forbid_growth() -> None:
        files = [path for path in node.data.rglob("*") if path.is_file()]
        limit = max(path.stat().st_size for path in (*files, node.log_path)) + ROOM_BYTES
        _, hard = resource.prlimit(node.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (limit, hard))

    # The limit is that of the process, and ends with it.
    fail_writes(own_cluster, leads, forbid_growth, "File too large", lambda: None, data=node.data)


def fail_writes(
    cluster: Cluster,
    leads: bool,
    begin: Callable[[], None],
    reason: str,
    lift: Callable[[], None],
    *,
    data: Path,
) -> None:
    """Let the writes of node 1 fail in the middle of a stream: it ends, the others go on, and it comes back whole."""
    cluster.create_topic("full")
    node = cluster.node(1)
    cluster.move_leader("full", 0, node.node_id if leads else 2)

    with Stream(cluster, "full", 1) as stream:
        stream.until_more(SOME)
        begin()
        assert node.wait(60) == 1
        stream.until_more(SOME)
        last = node.output().strip().splitlines()[-1]
        assert last.startswith("quorumlog node: "), node.output()
        assert str(data) in last
        assert reason in last
        assert "start the node again" in last
        acked = max(ack.offset for ack in stream.acks) + 1
        for other in (cluster.node(2), cluster.node(3)):
            assert len(other.read("full", 0, acked)) >= acked, "reading goes on"
        lift()
        node.start()
        stream.until_more(SOME)
    cluster.until_ready()
    check_everywhere(cluster, "full", 1, stream.acks)
    status = node.status()
    assert status is not None
    assert status.state == "member", "a write that failed is no reason for REPAIR"


def fill(path: Path) -> None:
    """Take every byte there is."""
    with path.open("wb", buffering=0) as file:
        block = bytes(1 << 20)
        while block:
            try:
                file.write(block)
            except OSError:
                block = block[: len(block) // 2]
        os.fsync(file.fileno())
