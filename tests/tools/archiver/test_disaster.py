"""A served topic in another cluster: readers wait for its archive, and get nothing that was deleted."""

import shlex

import pytest

from quorumlog import OffsetOutOfRange
from tests.harness.programs import InProcessProgram
from tests.harness.waiting import until
from tests.tools.archiver.archivers import Archive, read, send

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def fill(client, archive):
    """Offsets 0 to 9 are only in the archive, and 10 is in the cluster. The group `billing` is at 5."""
    client.topics.create("logs", partitions=1)
    send(client, "logs", range(10))
    archive.run("logs", "--local", "0s")
    client.groups.reset("billing", "logs", to={0: 5})
    send(client, "logs", [10])


def assert_waits(client):
    with client.consumer(partitions={"logs": {0: 5}}, reset="latest") as consumer:
        assert consumer.poll(timeout=1) == []
        assert list(consumer.positions().values()) == [5]


def run_printed_command(stderr):
    (command,) = (line[line.index("quorumlog archive") :] for line in stderr.splitlines() if "is archived" in line)
    InProcessProgram("").run(*shlex.split(command)[1:])


@pytest.mark.sweep(quick=0)
def test_a_group_on_a_standby_waits_for_its_archived_backlog(make_cluster, tmp_path):
    settings = {"archive": str(tmp_path / "the lake")}
    source = make_cluster(1, settings=settings).up()
    standby = make_cluster(1, settings=settings).up()
    with standby.connect() as copy:
        program = InProcessProgram(standby.bootstrap)
        with source.connect() as client, program.running("mirror", "run", "east", "--from", source.bootstrap):
            fill(client, Archive(source, tmp_path / "the lake"))
            until(lambda: any("would wait" in one.message for one in standby.node(1).status().findings), "a report")
            client.topics.delete_records("logs", before={0: 3})

            def has_deletion():
                with copy.consumer(partitions={"logs": {0: 0}}) as consumer:
                    try:
                        consumer.poll(timeout=0.5)
                    except OffsetOutOfRange:
                        return True
                return False

            until(has_deletion, "the copy knows of the deletion")
            assert_waits(copy)
            assert read(copy, "logs") == [10]
            source.node(1).kill()
            promoted = program.run("mirror", "promote", "east", "--force", "-b", standby.bootstrap)
        program.run("mirror", "forget", "east")
        assert_waits(copy)
        run_printed_command(promoted.stderr)
        assert read(copy, "logs", group="billing") == list(range(5, 11))
        assert read(copy, "logs") == list(range(3, 11))


def test_a_restore_keeps_a_deletion_and_names_the_place_of_an_archive_that_is_not_served(make_cluster, tmp_path):
    cluster = make_cluster(1).up()
    with cluster.connect() as client:
        archive = Archive(cluster, tmp_path / "the lake")
        fill(client, archive)
        client.groups.delete("billing")
        archive.program.run("topic", "delete-records", "logs", "--before", "3")
        assert client.topics.archived_offsets("logs") == {0: range(3, 10)}
        archive.program.run("backup", "create", tmp_path / "backup")
        client.topics.delete("logs")
        restored = archive.program.run("backup", "restore", tmp_path / "backup", "-b", cluster.bootstrap)
        run_printed_command(restored.stderr)
        assert read(client, "logs", archive=archive.folder) == list(range(3, 11))
