"""`archive run` and `archive status`, with a node and a folder.

`--local` says how long archived records stay in the log, and `--keep` how long files stay. `read` gives the numbers in
the log, and `archive.values` those in the files.
"""

import errno
import os
import re
import shutil
import socket
import time
from contextlib import suppress
from itertools import islice

import pytest

from quorumlog import ArchiveError
from quorumlog.archive.disk import DiskStore
from quorumlog.common.findings.archives import GROUP_PREFIX
from quorumlog.tools.archiver.backlog import FileLimits
from tests.harness.cluster import Cluster
from tests.harness.waiting import until
from tests.tools.archiver.archivers import Archive, read, send

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def node():
    with Cluster(1, bare=True) as cluster:
        yield cluster


@pytest.fixture
def client(node):
    with node.connect() as client:
        yield client


@pytest.fixture
def archive(node, tmp_path):
    return Archive(node, tmp_path / "lake")


@pytest.mark.main_path
def test_committed_records_move_to_files_once_and_the_group_tells_how_far(client, archive):
    client.topics.create("moved", partitions=2)
    send(client, "moved", range(100), partition=0)
    with client.producer(transactional_id="moved") as producer:
        with suppress(KeyError), producer.transaction():
            producer.send("moved", b"-1", partition=1)
            producer.flush()
            raise KeyError  # aborts the transaction
        archive.run("moved")
        assert read(client, "moved") == archive.values("moved") == list(range(100))
        assert "retention.ms" not in client.topics.describe("moved").configs
        with producer.transaction():
            producer.send("moved", b"100", partition=1)
            producer.flush()
            assert "retention.ms" in archive.run("moved", "--local", "0s")
            assert archive.values("moved") == list(range(100))  # nothing of the open transaction
    assert read(client, "moved") == [100]
    assert client.topics.describe("moved").configs == {"retention.ms": "-1", "retention.bytes": "-1"}
    status = archive.status()
    assert [bool(one["lag"]) for one in status["chains"][0]["partitions"]] == [False, True]
    assert status["group"].startswith(GROUP_PREFIX)
    assert client.groups.describe(status["group"]).lag == 1
    archive.run("moved", "--local", "0s")
    assert (archive.values("moved"), read(client, "moved")) == (list(range(101)), [])
    assert client.groups.describe(status["group"]).lag == 0


def test_local_and_keep_count_from_the_append(client, archive):
    client.topics.create("aged")
    for number in range(3):
        send(client, "aged", [number], timestamp=1e9)  # in 2001
    archive.run("aged", "--local", "1h", "--keep", "1h", "--file-size", "1B")
    assert read(client, "aged") == [0, 1, 2]
    assert archive.values("aged") == [0, 1, 2]
    for number in range(3, 9):  # small batches, which a fetch merges
        send(client, "aged", [number])
    time.sleep(3)
    boundary = time.time()
    time.sleep(3)
    send(client, "aged", [9])
    since_boundary = f"{time.time() - boundary:.3f}s"
    archive.run("aged", "--local", since_boundary, "--keep", since_boundary)
    # On a busy machine even the last record may be old by now.
    assert read(client, "aged") == [9] or time.time() - boundary > 6
    assert archive.values("aged") == list(range(3, 10))


def test_a_trim_spares_what_queues_timers_and_groups_need(client, archive):
    client.topics.create("needed")
    client.queues.create("needed-jobs", topic="needed")
    with client.producer() as producer:
        producer.send("needed", b"10", delay=8)  # a timer, which appends its record after the next ten
    send(client, "needed", range(10))
    assert "needed-jobs" in archive.run("needed", "--local", "0s")
    assert read(client, "needed")[:10] == list(range(10))
    client.queues.delete("needed-jobs")
    with client.consumer("needed", group="needed-readers", start="earliest", commit="manual") as consumer:
        consumer.commit(list(islice(consumer, 4))[-1])  # the group has read four records
        assert "needed-readers" in archive.run("needed", "--local", "0s")
        assert "needed-readers" in archive.status()["chains"][0]["partitions"][0]["held_by"]
        assert client.offsets("needed", at="earliest") == {0: 4}
    assert "needed-readers" in archive.run("needed", "--local", "0s")  # it has no members now
    client.groups.delete("needed-readers")
    archive.run("needed", "--local", "0s")
    assert client.offsets("needed", at="earliest")[0] >= 10
    until(lambda: client.offsets("needed") == {0: 11}, "the timer has fired")


def test_a_new_leader_learns_of_a_hold_without_waiting_for_the_next_trim(tmp_path):
    rare_trims = "from quorumlog.tools.archiver import upkeep; upkeep.CHECK_SECONDS_MIN = upkeep.TRIM_SECONDS_MAX"
    (tmp_path / "sitecustomize.py").write_text(rare_trims)
    with Cluster(3, bare=True) as cluster, cluster.connect() as client:
        archive = Archive(cluster, tmp_path / "lake")

        def is_held():
            return "HELD FOR" in archive.program.run("topic", "describe", "held").stdout

        client.topics.create("held")
        send(client, "held", range(10))
        archive.program.run("group", "reset", "late", "-t", "held", "--to", "0")
        archive.run("held")
        archive.program.environment["PYTHONPATH"] = str(tmp_path)
        with archive.service("held", "--local", "0s"):
            until(is_held, "the first leader knows of the hold")
            cluster.move_leader("held", 0, cluster.leader_process("held").node_id % 3 + 1)
            until(is_held, "the new leader knows of the hold")


def test_keep_spares_the_files_that_a_group_has_yet_to_read(client, archive):
    client.topics.create("spared")
    for number in range(4):
        send(client, "spared", [number])
        archive.run("spared", "--local", "0s")
    with client.consumer("spared", group="late", archive=archive.folder, start="earliest", commit="manual") as consumer:
        consumer.commit(list(islice(consumer, 2))[-1])
    send(client, "spared", [4])
    shown = archive.command("run", "spared", "--local", "0s", "--keep", "0s", "--dry-run").stdout
    assert re.findall(r"up to (\d+)", shown) == ["1", "4", "1"]
    assert (archive.values("spared"), read(client, "spared")) == ([0, 1, 2, 3], [4])
    assert "'late'" in archive.run("spared", "--keep", "1s")
    until(lambda: archive.run("spared", "--keep", "1s") and archive.values("spared") == [2, 3, 4], "the rest expires")


@pytest.mark.sweep(quick=0)
def test_a_service_follows_added_partitions_outlasts_its_store_and_stores_the_rest_on_sigterm(client, archive):
    client.topics.create("served")
    with archive.service("served", "--local", "0s", "--file-size", "10kB") as process:
        send(client, "served", range(10_000))
        until(lambda: client.offsets("served", at="earliest")[0], "a full file is written and trimmed")
        away = archive.folder.rename(archive.folder.with_name("away"))
        archive.folder.write_text("not a folder")
        client.topics.add_partitions("served", total=2)
        send(client, "served", range(10_000, 20_000), partition=1)
        assert any("served[1] is not archived" in line for line in process.stderr)
        assert client.offsets("served", at="earliest")[1] == 0
        archive.folder.unlink()
        away.rename(archive.folder)
        assert any("all is well" in line for line in process.stderr)
        send(client, "served", [20_000], partition=1)
        process.terminate()
        assert process.wait() == 0
    assert archive.values("served") == list(range(20_001))


def test_a_service_stores_records_before_a_short_retention_would_delete_them(client, archive):
    client.topics.create("slow")
    client.topics.create("brief", configs={"retention.ms": "16s"})
    send(client, "slow", [0])
    with archive.service("slow", "brief") as process:
        assert "archiving" in process.stderr.readline()
        send(client, "brief", [1])
        until(lambda: archive.files("brief"), "a file is written long before an hour is over")
        assert archive.files("slow") == []


def test_the_default_retention_also_makes_a_file_due():
    week_ms = 7 * 24 * 3600 * 1000
    assert FileLimits(size_bytes=1, age_ms=week_ms).within_retention({}).age_ms < week_ms / 2


def test_topics_that_cannot_be_archived_are_refused_before_anything_changes(client, archive):
    client.topics.create("plain")
    client.topics.create("latest", configs={"cleanup.policy": "compact"})
    client.queues.create("own")
    for topic, cause in (("latest", "compacted"), ("own", "queue"), ("absent", "absent")):
        assert cause in archive.run("plain", topic, "--local", "0s", code=1)
    archive.run("../plain", code=2)
    assert "365d" in archive.run("plain", "--keep", "365", code=2)  # the unit is missing
    assert "minutes" in archive.run("plain", "--local", "1d", "--keep", "12m", code=2)  # not months
    archive.command("status", code=1)
    assert not archive.folder.exists()
    assert client.topics.describe("plain").configs == {}


def test_a_gap_stops_its_partition_until_it_is_accepted(client, archive):
    client.topics.create("gappy", partitions=2)
    send(client, "gappy", range(5), partition=0)
    client.topics.delete_records("gappy", before={0: 2})  # before the first file, that is no gap
    archive.run("gappy")
    send(client, "gappy", range(5, 10), partition=0)
    send(client, "gappy", [10], partition=1)
    client.topics.delete_records("gappy", before={0: 7})
    assert "accept-gap" in archive.run("gappy", "--local", "0s", code=1)
    assert (archive.values("gappy"), read(client, "gappy")) == ([2, 3, 4, 10], [7, 8, 9])
    archive.command("accept-gap", "gappy", "--dry-run")
    assert [problem["code"] for problem in archive.problems()] == ["ARCHIVE_GAP", "ARCHIVE_STALLED"]
    archive.command("accept-gap", "gappy")
    archive.run("gappy")
    assert archive.values("gappy") == [2, 3, 4, 7, 8, 9, 10]
    assert archive.status()["chains"][0]["partitions"][0]["gaps"] == [{"start": 5, "end": 7}]


def test_damaged_and_missing_files_are_named(client, archive):
    client.topics.create("hurt")
    for number in range(5):
        send(client, "hurt", [number])
        archive.run("hurt", "--local", "0s")  # one file each
    flipped, _, missing, _, cut = archive.files("hurt")
    content = bytearray(flipped.read_bytes())
    content[20] ^= 1
    flipped.write_bytes(content)
    missing.unlink()
    cut.write_bytes(cut.read_bytes()[:-9])
    for path, problem in zip((flipped, missing, cut), archive.problems(), strict=True):
        assert str(path) in problem["message"]
    with socket.socket() as closed:  # `status` finds it without a cluster too
        closed.bind(("127.0.0.1", 0))
        no_cluster = f"127.0.0.1:{closed.getsockname()[1]}"
        assert str(missing) in archive.command("status", "-b", no_cluster, "--timeout", "0.2s", code=1).stdout
    send(client, "hurt", [5])
    assert str(cut) in archive.run("hurt", "--local", "0s", code=1)
    shutil.rmtree(archive.folder)
    assert str(cut) in archive.run("hurt", "--local", "0s", code=1)
    assert read(client, "hurt") == [5]


def test_a_trim_spares_records_whose_file_has_gone_since_it_was_written(client, archive):
    client.topics.create("unsafe")
    for number in range(3):
        send(client, "unsafe", [number])
        archive.run("unsafe")
    missing = archive.files("unsafe")[1]
    missing.unlink()
    assert str(missing) in archive.run("unsafe", "--local", "0s", code=1)
    assert read(client, "unsafe") == [0, 1, 2]
    client.topics.delete_records("unsafe", before={0: 2})
    archive.run("unsafe", "--local", "0s")
    assert read(client, "unsafe") == []


@pytest.mark.sweep(quick=0)
def test_a_service_notices_that_its_only_file_has_gone(client, archive):
    client.topics.create("unmounted")
    send(client, "unmounted", [0])
    with archive.service("unmounted", "--file-age", "0.2s") as process:
        (only,) = until(lambda: archive.files("unmounted"))
        assert any("1 record archived" in line for line in process.stderr)
        shutil.rmtree(archive.folder)
        send(client, "unmounted", [1])
        process.terminate()
        assert f"{only} is missing" in process.stderr.read()
    assert not archive.folder.exists()


def test_a_trim_spares_what_another_archive_has_not_stored(node, client, archive, tmp_path):
    other = Archive(node, tmp_path / "other")
    client.topics.create("twice")
    client.topics.create("once")
    send(client, "twice", [0])
    other.run("twice")
    send(client, "twice", [1])
    send(client, "once", [2])
    other_group = other.status()["group"]
    assert f"group delete {other_group}" in archive.run("twice", "once", "--local", "0s")
    assert (read(client, "twice"), read(client, "once")) == ([1], [])
    client.groups.delete(other_group)
    archive.run("twice", "--local", "0s")
    assert read(client, "twice") == []


@pytest.mark.parametrize("code", [errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS])
def test_a_folder_without_hard_links_gets_an_error_that_names_them(tmp_path, monkeypatch, code):
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "link", refuse)
    with pytest.raises(ArchiveError, match="hard links"):
        DiskStore(tmp_path).put_if_absent("file", b"")


def test_status_writes_nothing(client, archive):
    client.topics.create("emptied")
    send(client, "emptied", [0])
    client.topics.delete_records("emptied", before={0: 1})
    archive.status("emptied")
    assert not archive.folder.exists()
    archive.run("emptied")
    assert len(archive.files("emptied")) == 1


@pytest.mark.sweep(quick=0)
def test_a_service_that_starts_during_an_outage_waits(make_cluster, tmp_path):
    cluster = make_cluster(1).up()
    archive = Archive(cluster, tmp_path / "lake")
    with cluster.connect() as client:
        client.topics.create("early")
        send(client, "early", [0])
    cluster.node(1).kill()
    archive.run("early", "--timeout", "0.5s", code=1)
    with archive.service("early", "--file-age", "0.2s", "--timeout", "0.5s") as process:
        assert any("nothing is archived for now" in line for line in process.stderr)
        cluster.node(1).start()
        until(lambda: archive.files("early"), "it has begun")
