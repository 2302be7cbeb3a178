"""No two archives share a consumer group, by which each would trim what the other lacks.

Two hosts with the same path are played by moving one folder aside while the other is used.
"""

import shutil
from contextlib import contextmanager

import pytest

from quorumlog.archive.disk import DiskStore
from quorumlog.cli.main import main
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.archiver.identity import read_identity
from tests.tools.archiver.archivers import read, send

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Hosts:
    def __init__(self, cluster, folder):
        self.cluster = cluster
        self.lake = folder / "lake"

    @contextmanager
    def at(self, host):
        aside = self.lake.with_name(host)
        aside.mkdir(exist_ok=True)
        aside.rename(self.lake)
        yield
        self.lake.rename(aside)

    def run(self, *options, place=None, code=0):
        """Archive, and return the group."""
        place = place or self.lake
        arguments = ["archive", "run", str(place), "logs", "--until-idle", *options, "-b", self.cluster.bootstrap]
        assert main(arguments) == code
        return read_identity(DiskStore(place), place).group


@pytest.fixture
def hosts(make_cluster, tmp_path):
    return Hosts(make_cluster(1).up(), tmp_path)


def test_another_store_of_the_same_name_and_a_copy_each_hold_back_the_trim(hosts, tmp_path):
    with hosts.cluster.connect() as client:
        client.topics.create("logs")
        send(client, "logs", [0])
        with hosts.at("far"):
            hosts.run()
        send(client, "logs", [1])
        with hosts.at("near"):
            hosts.run("--local", "0s")
            assert read(client, "logs") == [1]
            hosts.run(place=shutil.copytree(hosts.lake, tmp_path / "copy"))
        send(client, "logs", [2])
        for host in "far", "near":
            with hosts.at(host):
                hosts.run("--local", "0s")
        assert read(client, "logs") == [2]
        with hosts.at("unmounted"):
            hosts.run(code=1)
            assert not list(hosts.lake.iterdir())


def test_of_two_archives_that_shared_a_group_in_0_7_the_first_keeps_it(hosts):
    with hosts.cluster.connect() as client:
        topic = client.topics.create("logs")
        send(client, "logs", [0])
        for host in "near", "far":
            with hosts.at(host):
                client.groups.delete(hosts.run())
                for name in ".~id", ".~own-group":
                    (hosts.lake / name).unlink()
                shared = read_identity(DiskStore(hosts.lake), hosts.lake).group
        place = pb.TopicPartition(topic="logs", topic_id=topic.topic_id)
        commit = pb.OffsetAndEpoch(partition=place, offset=1, metadata="finished ")
        hosts.cluster.node(1).groups.CommitOffsets(pb.CommitOffsetsRequest(group=shared, offsets=[commit]), timeout=30)
        groups = []
        for host in ["near", "far"] * 2:
            with hosts.at(host):
                groups.append(hosts.run())
        assert groups[0] == groups[2] == shared
        assert groups[1] == groups[3] != shared


def test_an_archive_of_0_7_keeps_its_group_while_the_cluster_waits_for_a_restore(hosts):
    with hosts.cluster.connect() as client:
        client.topics.create("logs")
        send(client, "logs", [0])
        client.groups.delete(hosts.run())
        client.topics.delete("logs")
    for name in ".~id", ".~own-group":
        (hosts.lake / name).unlink()
    group = read_identity(DiskStore(hosts.lake), hosts.lake).group
    assert hosts.run(code=1) == hosts.run(code=1) == group
