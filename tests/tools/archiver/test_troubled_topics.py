"""Trouble with one topic stops no other, and trouble that only a new process can cure ends the archiver."""

import pytest

from quorumlog import ArchiveError
from quorumlog.archive.disk import DiskStore
from quorumlog.archive.store import KEYS_REFUSED
from quorumlog.cli.main import main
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


@pytest.mark.sweep(quick=0)
def test_topics_that_were_deleted_or_compacted_stop_no_other_and_deleted_ones_expire(client, archive):
    topics = ["stays", "deleted", "empty", "compacted"]
    for topic in topics:
        client.topics.create(topic, partitions=1)
    for number in range(3):
        send(client, "deleted", [number])
        archive.run(*topics)
    client.topics.delete("deleted")
    client.topics.delete("empty")
    client.topics.alter("compacted", set={"cleanup.policy": "compact"})
    send(client, "stays", [7])
    assert "compacted" in archive.run(*topics, code=1)
    assert (archive.values("stays"), archive.values("deleted")) == ([7], [0, 1, 2])
    assert "'deleted'" in archive.run("stays", "deleted", "empty", "--keep", "0s")
    assert archive.values("deleted") == [2]
    archive.run("deleted", "empty", code=1)  # it may be the wrong cluster
    send(client, "stays", [8])
    archive.run("stays", "mistyped", code=1)
    assert archive.values("stays") == [7]


@pytest.mark.sweep(quick=0)
def test_a_service_that_cannot_trim_goes_on_after_a_redo_although_no_record_arrives(client, archive):
    client.topics.create("redone", partitions=1)
    for number in range(3):
        send(client, "redone", [number])
        archive.run("redone")
    archive.files("redone")[1].unlink()
    with archive.service("redone", "--local", "0s", "--file-age", "1s") as process:
        assert any("--redo" in line for line in process.stderr)
        archive.command("continue", "redone", "--redo")
        until(lambda: client.offsets("redone", at="earliest") == {0: 3}, "it is trimmed")
    assert read(client, "redone", archive=archive.folder) == [0, 1, 2]


def test_a_mirrors_copy_is_trimmed_only_after_its_promotion(node, client, make_cluster, tmp_path):
    standby = make_cluster(1).up()
    archive = Archive(standby, tmp_path / "lake")
    client.topics.create("copied", partitions=1)
    send(client, "copied", range(5))
    mirror = ("mirror", "run", "old", "--from", node.bootstrap, "--topics", "copied")
    with standby.connect() as copy, archive.program.running(*mirror):
        until(lambda: "copied" in archive.program.run("topic", "list").stdout, "the standby has the topic", pause=0.2)
        until(lambda: copy.offsets("copied") == {0: 5}, "it is copied")
        configs = copy.topics.describe("copied").configs
        archive.run("copied", "--local", "0s")
        assert archive.values("copied") == read(copy, "copied") == list(range(5))
        assert copy.topics.describe("copied").configs == configs
        with archive.service("copied", "--local", "0s") as process:
            assert any("promotion" in line for line in process.stderr)
            archive.program.run("mirror", "promote", "old")
            until(lambda: copy.offsets("copied", at="earliest") == {0: 5}, "it is trimmed")
        assert copy.topics.describe("copied").configs["retention.ms"] == "-1"


@pytest.mark.sweep(quick=0)
def test_a_service_outlasts_a_renewal_of_its_keys_but_exits_if_they_stay_refused(node, client, archive, monkeypatch):
    put_if_absent = DiskStore.put_if_absent
    attempts = []

    def accept_only_the_second_file(store, path, data):
        if path.endswith(".parquet"):
            attempts.append(path)
            if len(attempts) != 2:
                raise ArchiveError("the credentials have expired", code=KEYS_REFUSED)
        return put_if_absent(store, path, data)

    monkeypatch.setattr(DiskStore, "put_if_absent", accept_only_the_second_file)
    client.topics.create("refused", partitions=1)
    with client.producer() as producer:
        for number in range(2):  # each is too large to be merged with the other
            producer.send("refused", b"%d" % number, key=bytes(500_000)).result()
    options = ["--file-size", "1B", "--file-age", "0.2s", "--timeout", "3s", "-b", node.bootstrap]
    assert main(["archive", "run", str(archive.folder), "refused", *options]) == 1
    assert archive.values("refused") == [0]
