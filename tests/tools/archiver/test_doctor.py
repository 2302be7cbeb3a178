"""What `doctor` says of a real archiver. tests/simulation/test_archive_warnings.py covers the passing of time."""

import json

import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.proto import client_pb2 as pb
from tests.tools.archiver.archivers import Archive, send

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_lag_is_no_finding_but_a_stopped_partition_is(make_cluster, tmp_path, capfd):
    bootstrap = make_cluster(nodes=1).up().bootstrap

    def archive(subcommand, *options):
        """Returns the exit code."""
        return main(["archive", subcommand, str(tmp_path / "lake"), "logs", *options, "-b", bootstrap])

    def findings_of_groups():
        capfd.readouterr()
        main(["doctor", "--output", "json", "-b", bootstrap])
        findings = json.loads(capfd.readouterr().out)["findings"]
        return [one["code"] for one in findings if one["subject"].startswith("group")]

    with quorumlog.connect(bootstrap) as client, client.producer() as producer:
        client.topics.create("logs", partitions=1)
        producer.send("logs", b"archived").result()
        assert archive("run", "--until-idle") == 0
        producer.send("logs", b"waits for the next run").result()
        assert findings_of_groups() == []

        client.topics.delete_records("logs", before={0: 2})  # the second record is lost before it is archived
        assert archive("run", "--until-idle") == 1
        assert findings_of_groups() == ["ARCHIVE_STALLED"]

        assert archive("accept-gap") == 0
        capfd.readouterr()
        assert archive("status", "--output", "json") == 1  # nothing is wrong with the files, but nobody writes any
        assert [one["code"] for one in json.loads(capfd.readouterr().out)["problems"]] == ["ARCHIVE_STALLED"]

        assert archive("run", "--until-idle") == 0
        assert findings_of_groups() == []
        assert archive("status") == 0


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("deleted", [0, 1, 2])
def test_a_group_is_sent_to_the_archive_only_if_that_has_its_next_record(make_cluster, tmp_path, deleted):
    cluster = make_cluster(nodes=1).up()
    archive = Archive(cluster, tmp_path / "lake")
    with cluster.connect() as client:
        client.topics.create("logs", partitions=1)
        send(client, "logs", [0, 1])
        client.topics.delete_records("logs", before={0: deleted})
    archive.run("logs", "--local", "0s")
    commit = pb.OffsetAndEpoch(partition=pb.TopicPartition(topic="logs"), offset=0)
    cluster.node(1).groups.CommitOffsets(pb.CommitOffsetsRequest(group="audit", offsets=[commit]), timeout=30)
    findings = json.loads(archive.program.run("doctor", "--output", "json").stdout)["findings"]
    codes = {one["code"] for one in findings if one["subject"] == "group audit"}
    assert codes & {"GROUP_IN_ARCHIVE", "GROUP_OUT_OF_RANGE"} == {
        "GROUP_OUT_OF_RANGE" if deleted else "GROUP_IN_ARCHIVE"
    }


def test_a_group_is_not_sent_to_a_served_archive_for_deleted_records(make_cluster, tmp_path):
    cluster = make_cluster(nodes=1, settings={"archive": str(tmp_path / "lake")}).up()
    archive = Archive(cluster, tmp_path / "lake")
    with cluster.connect() as client:
        client.topics.create("logs", partitions=1)
        send(client, "logs", [0, 1])
        archive.run("logs", "--local", "0s")
        client.groups.reset("audit", "logs", to={0: 0})
        client.topics.delete_records("logs", before={0: 1})  # after the archiver's last report
    findings = json.loads(archive.program.run("doctor", "--output", "json").stdout)["findings"]
    codes = {one["code"] for one in findings if one["subject"] == "group audit"}
    assert codes & {"GROUP_IN_ARCHIVE", "GROUP_OUT_OF_RANGE"} == {"GROUP_OUT_OF_RANGE"}


@pytest.mark.sweep(quick=0)
def test_doctor_reports_no_refused_requests_after_normal_use_of_an_archive(make_cluster, tmp_path):
    cluster = make_cluster(nodes=1).up()
    archive = Archive(cluster, tmp_path / "lake")
    with cluster.connect() as client:
        client.topics.create("logs")
        send(client, "logs", [0])
    archive.run("logs", "--local", "0s")
    archive.status()
    archive.program.run("group", "reset", "audit", "-t", "logs", "--to", "start", "--archive", archive.folder)
    read = archive.program.lines("consume", "logs", "-g", "audit", "--archive", archive.folder, "--until", "end")
    assert read == ["0"]
    archive.program.run("schema", "list")
    assert "refused" not in archive.program.run("doctor").stdout
