"""After a restore, a recovery or a new topic of the same name, archiving goes on only where the operator says.

`--local 0s` trims all archived records from the log, and `--keep 0s` expires all files that may go. A value below 100
is the record's offset. Higher values mark records that were written after the restore, recovery or new creation.
"""

import json

import grpc
import pytest

import quorumlog
from quorumlog.proto import client_pb2 as pb
from tests.harness.waiting import until
from tests.tools.archiver.archivers import Archive, read, send

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def run_continue(archive, *arguments):
    """Run `archive continue`, and return the offset at which each partition goes on."""
    found = json.loads(archive.command("continue", *arguments, "--output", "json").stdout)
    return [one["offset"] for one in found["partitions"]]


def wait_for_high_watermark(node, offset):
    def has_reached_it():
        replica = node.replica("logs", 0)
        return replica and replica.high_watermark == offset

    until(has_reached_it)


def assert_refuses_late_trim(node, topic, copied):
    """Send the trim of an archiver that was frozen just before it. `copied` describes the log that it has archived."""
    request = pb.DeleteRecordsRequest(topic_id=topic.topic_id, before_offset=copied.end_offset, copied=copied)
    with pytest.raises(grpc.RpcError) as refused:
        node.admin.DeleteRecords(request, timeout=30)
    assert refused.value.code() == grpc.StatusCode.DATA_LOSS


def test_a_restored_topic_continues_at_its_first_new_record_and_a_new_one_is_unrelated(make_cluster, tmp_path):
    cluster = make_cluster(1).up()
    archive = Archive(cluster, tmp_path / "lake")
    with cluster.connect() as client:
        original = client.topics.create("logs")
        send(client, "logs", range(10))
        archive.run("logs", "--local", "0s")
        send(client, "logs", range(10, 20))
        archive.program.run("backup", "create", tmp_path / "backup")
        send(client, "logs", range(20, 30))
        archive.run("logs", "--local", "0s")
        client.topics.delete("logs")
        archive.program.run("backup", "restore", tmp_path / "backup")
        send(client, "logs", range(120, 140))
        assert client.topics.describe("logs").topic_id == original.topic_id
        copied = pb.CopiedLog(created_at_ms=original.created_at_ms, end_offset=30)
        assert_refuses_late_trim(cluster.node(1), original, copied)

        assert "archive continue" in archive.run("logs", "--local", "0s", code=1)
        assert run_continue(archive, "logs", "--dry-run") == [20]
        assert run_continue(archive, "logs", "--dry-run", "--at", "0=15") == [15]
        archive.command("continue", "logs", "--at", "0=31", code=2)  # past the archive's end
        assert [problem["code"] for problem in archive.problems()] == ["ARCHIVE_UNDECIDED", "ARCHIVE_STALLED"]
        assert run_continue(archive, "logs") == [20]
        assert run_continue(archive, "logs") == []  # nothing is left to decide
        archive.run("logs", "--local", "0s")
        assert archive.values("logs") == [*range(30), *range(120, 140)]
        assert read(client, "logs") == []
        assert read(client, "logs", archive=archive.folder) == [*range(20), *range(120, 140)]

        client.topics.delete("logs")
        client.topics.create("logs")
        send(client, "logs", range(200, 205))
        archive.run("logs", code=1)
        assert "--unrelated" in archive.command("continue", "logs", code=2).stderr
        archive.command("continue", "logs", "--unrelated")
        archive.run("logs", "--keep", "0s")
        # Each chain keeps its newest file.
        assert archive.values("logs") == [*range(10, 30), *range(120, 140), *range(200, 205)]
        assert [chain["current"] for chain in archive.status()["chains"]] == [False, False, True]


def test_a_recovery_that_drops_archived_records_stops_the_partition_until_it_is_continued(make_cluster, tmp_path):
    cluster = make_cluster(3).up()
    archive = Archive(cluster, tmp_path / "lake")
    with cluster.connect() as client:
        topic = client.topics.create("logs", replicas=3)
        send(client, "logs", range(10))
        behind = cluster.node(3)
        wait_for_high_watermark(behind, 10)
        behind.kill()
        send(client, "logs", range(10, 20))
        archive.run("logs")
        with client.consumer("logs", start="earliest", stop="latest") as consumer:
            epoch = list(consumer)[-1].leader_epoch
    cluster.node(1).kill()
    cluster.node(2).kill()
    behind.start()
    until(behind.status)
    archive.program.run("cluster", "recover", "--all", "--accept-loss", "-b", behind.client_address)
    with quorumlog.connect(behind.client_address) as client:
        send(client, "logs", range(110, 125))
        assert_refuses_late_trim(behind, topic, pb.CopiedLog(end_offset=20, leader_epoch=epoch))
        assert "archive continue" in archive.run("logs", "--local", "0s", code=1)
        assert read(client, "logs") == [*range(10), *range(110, 125)]
        assert run_continue(archive, "logs") == [10]
        archive.run("logs", "--local", "0s")
        assert (archive.values("logs"), read(client, "logs")) == ([*range(20), *range(110, 125)], [])
        assert read(client, "logs", archive=archive.folder) == [*range(10), *range(110, 125)]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("cause", "joint"), [("archiving began later", 0), ("an accepted gap", 5)])
def test_restored_records_that_the_archive_lacks_are_stored_before_they_are_trimmed(
    make_cluster, tmp_path, cause, joint
):
    cluster = make_cluster(1).up()
    archive = Archive(cluster, tmp_path / "lake")
    with cluster.connect() as client:
        client.topics.create("logs")
        send(client, "logs", range(5))
        if cause == "an accepted gap":
            archive.run("logs")
        send(client, "logs", range(5, 20))
        archive.program.run("backup", "create", tmp_path / "backup")
        client.topics.delete_records("logs", before={0: 10})
        if cause == "an accepted gap":
            archive.command("accept-gap", "logs")
        client.topics.add_partitions("logs", total=2)
        send(client, "logs", [500], partition=1)
        archive.run("logs")
        client.topics.delete("logs")
        archive.program.run("backup", "restore", tmp_path / "backup")
        assert run_continue(archive, "logs") == [joint, 0]  # the backup lacks the second partition
        archive.run("logs", "--local", "0s")
        assert (read(client, "logs"), read(client, "logs", archive=archive.folder)) == ([], list(range(20)))


@pytest.mark.sweep(quick=0)
def test_without_proof_the_operator_chooses_and_can_correct_the_choice(make_cluster, tmp_path):
    cluster = make_cluster(1).up()
    archive = Archive(cluster, tmp_path / "lake")
    with cluster.connect() as client:
        for number, values in enumerate([range(10), range(100, 110)]):
            client.topics.create("logs")
            send(client, "logs", values)
            if number:
                archive.command("continue", "logs", "--unrelated")
            archive.run("logs", "--local", "0s")
            client.groups.delete(archive.status()["group"])  # its commit would be a proof
            archive.program.run("backup", "create", tmp_path / f"backup-{number}")
            client.topics.delete("logs")
        right, wrong = (chain["chain"] for chain in archive.status()["chains"])
        archive.program.run("backup", "restore", tmp_path / "backup-0")
        assert right in archive.command("continue", "logs", code=2).stderr

        assert run_continue(archive, "logs", "--chain", wrong) == [10]
        send(client, "logs", range(10, 15))
        archive.run("logs", "--local", "0s")
        assert "--redo" in archive.command("continue", "logs", "--chain", right, code=2).stderr
        archive.command("continue", "logs", "--redo", "--unrelated")
        assert read(client, "logs", archive=archive.folder) == list(range(10, 15))
        archive.command("continue", "logs", "--redo", "--chain", right)
        send(client, "logs", range(15, 20))
        archive.run("logs", "--local", "0s")
        assert read(client, "logs", archive=archive.folder) == list(range(20))
        assert not archive.status()["problems"]


def test_a_restored_commit_of_another_archive_holds_all_records_until_that_has_gone_on(make_cluster, tmp_path):
    cluster = make_cluster(1).up()
    archive = Archive(cluster, tmp_path / "lake")
    other = Archive(cluster, tmp_path / "other")
    with cluster.connect() as client:
        client.topics.create("logs")
        send(client, "logs", range(10))
        archive.run("logs")
        other.run("logs")
        archive.program.run("backup", "create", tmp_path / "backup")
        client.topics.delete("logs")
        archive.program.run("backup", "restore", tmp_path / "backup")
        assert run_continue(archive, "logs") == run_continue(other, "logs") == [10]
        send(client, "logs", [10])
        archive.run("logs", "--local", "0s")
        assert read(client, "logs") == list(range(11))
        other.run("logs")
        archive.run("logs", "--local", "0s")
        assert read(client, "logs") == []


def test_a_trim_spares_records_whose_file_in_the_older_chain_is_missing_but_not_expired_ones(make_cluster, tmp_path):
    cluster = make_cluster(1).up()
    archive = Archive(cluster, tmp_path / "lake")
    with cluster.connect() as client:
        client.topics.create("logs")
        send(client, "logs", range(10))
        archive.run("logs")
        send(client, "logs", range(10, 20))
        archive.run("logs")
        archive.program.run("backup", "create", tmp_path / "backup")
        client.topics.delete("logs")
        archive.program.run("backup", "restore", tmp_path / "backup")
        assert run_continue(archive, "logs") == [20]
        send(client, "logs", range(20, 25))

        missing = archive.files("logs")[1]
        missing.rename(tmp_path / "copy")
        assert str(missing) in archive.run("logs", "--local", "0s", code=1)
        assert read(client, "logs") == list(range(25))

        (tmp_path / "copy").rename(missing)
        archive.run("logs", "--keep", "0s")
        assert archive.values("logs") == list(range(10, 25))
        archive.run("logs", "--local", "0s")
        assert read(client, "logs") == []


def test_a_trim_spares_what_a_recovery_has_replaced_until_another_archive_has_stored_it(make_cluster, tmp_path):
    cluster = make_cluster(3).up()
    archive = Archive(cluster, tmp_path / "lake")
    other = Archive(cluster, tmp_path / "other")
    with cluster.connect() as client:
        client.topics.create("logs", replicas=3)
        send(client, "logs", range(10))
        behind = cluster.node(3)
        wait_for_high_watermark(behind, 10)
        behind.kill()
        send(client, "logs", range(10, 20))
        archive.run("logs")
        other.run("logs")
        group = other.status()["group"]
        with client.consumer("logs", start="earliest", stop="latest") as consumer:
            epoch = list(consumer)[-1].leader_epoch
    cluster.node(1).kill()
    cluster.node(2).kill()
    behind.start()
    until(behind.status)
    archive.program.run("cluster", "recover", "--all", "--accept-loss", "-b", behind.client_address)
    # The node has missed the other archive's commit too. It would have it if only the topic's replica had lagged.
    commit = pb.OffsetAndEpoch(partition=pb.TopicPartition(topic="logs", partition=0), offset=20, leader_epoch=epoch)
    with quorumlog.connect(behind.client_address) as client:
        commit.partition.topic_id = client.topics.describe("logs").topic_id
        assert run_continue(archive, "logs") == [10]
        behind.groups.CommitOffsets(pb.CommitOffsetsRequest(group=group, offsets=[commit]), timeout=30)
        for numbers in (range(110, 115), range(115, 125)):  # the log ends before that commit, and then after it
            send(client, "logs", numbers)
            assert group in archive.run("logs", "--local", "0s")
            assert read(client, "logs") == [*range(10), *range(110, numbers.stop)]
        assert run_continue(other, "logs") == [10]
        other.run("logs")
        archive.run("logs", "--local", "0s")
        assert read(client, "logs") == []
        assert read(client, "logs", archive=other.folder) == [*range(10), *range(110, 125)]


def test_records_at_offsets_whose_files_have_expired_do_not_count_as_archived(make_cluster, tmp_path):
    cluster = make_cluster(1).up()
    archive = Archive(cluster, tmp_path / "lake")
    with cluster.connect() as client:
        client.topics.create("logs")
        send(client, "logs", range(10))
        archive.run("logs")
        send(client, "logs", range(10, 20))
        archive.run("logs", "--keep", "0s")
        assert archive.values("logs") == list(range(10, 20))
        archive.program.run("backup", "create", tmp_path / "backup")

        client.topics.delete("logs")
        client.topics.create("logs")
        for numbers in (range(100, 105), range(105, 115)):  # all below the oldest file, then also within it
            send(client, "logs", numbers)
            assert "--unrelated" in archive.command("continue", "logs", code=2).stderr

        client.topics.delete("logs")
        archive.program.run("backup", "restore", tmp_path / "backup")
        assert run_continue(archive, "logs") == [0]


def test_the_old_clusters_archiver_stores_nothing_once_the_standby_has_continued(make_cluster, tmp_path):
    source = make_cluster(1).up()
    standby = make_cluster(1).up()
    old = Archive(source, tmp_path / "lake")
    new = Archive(standby, tmp_path / "lake")
    with source.connect() as client:
        client.topics.create("logs")
        send(client, "logs", range(10))
        old.run("logs")
        with old.service("logs") as process:
            send(client, "logs", range(10, 20))
            assert any("lag 10" in line for line in process.stderr)
            with new.program.running("mirror", "run", "old", "--from", source.bootstrap):
                until(lambda: "logs" in new.program.run("topic", "list").stdout, "the standby has the topic", pause=0.2)
                new.program.run("mirror", "promote", "old")
            assert run_continue(new, "logs") == [10]
            process.terminate()  # on SIGTERM, an archiver normally stores the waiting records
            assert "another cluster" in process.stderr.read()
    assert [problem["code"] for problem in new.problems()] == ["ARCHIVE_STALLED"]
    new.run("logs")
    assert new.values("logs") == list(range(20))
