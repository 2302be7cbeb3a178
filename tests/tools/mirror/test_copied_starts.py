"""A group's starts, and whether it is throw-away, in a restored backup and on a mirror."""

import grpc
import pytest

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import GroupsStub
from quorumlog.testing import LocalCluster
from tests.harness.waiting import until
from tests.node.listeners.kafka.cluster import fresh
from tests.tools.backup.backups import backup
from tests.tools.mirror.mirrors import Mirror

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def positions(client, group):
    known = group in {one.group for one in client.groups.list()}
    return [(one.offset, one.start) for one in client.groups.describe(group).offsets] if known else []


def test_backups_and_mirrors_keep_starts_as_starts(cluster, capsys, tmp_path):
    topic, group = fresh(), fresh("group")
    expected = [(1, None), (None, 0)]
    with LocalCluster(nodes=1) as source, source.connect() as client:
        client.topics.create(topic, partitions=1)
        with client.producer() as producer:
            producer.send(topic, b"first", partition=0)
        with client.consumer(topic, group=group) as consumer:
            consumer.commit(next(consumer))
        client.topics.add_partitions(topic, total=2)
        until(lambda: positions(client, group) == expected, "the start")
        assert backup("create", tmp_path / "backup", source) == 0

        mirror = Mirror(cluster, capsys, tmp_path)
        mirror.start("--from", source.bootstrap, "--topics", topic)
        try:
            until(lambda: positions(cluster.native, group) == expected, "the mirror")
        finally:
            mirror.kill()
    with LocalCluster(nodes=1) as target, target.connect() as client:
        assert backup("restore", tmp_path / "backup", target) == 0
        assert positions(client, group) == expected


def kept_by_group(cluster, topic):
    """Of the groups that are named after the topic."""
    found = {}
    for address in cluster.bootstrap.split(","):
        with grpc.insecure_channel(address) as channel:
            listed = GroupsStub(channel).ListGroups(pb.ListGroupsRequest(), timeout=10)
        found |= {one.group: one.is_kept for one in listed.groups if one.group.startswith(topic)}
    return found


def test_a_continued_group_with_a_generated_name_stays_lasting_in_backups_and_mirrors(cluster, capsys, tmp_path):
    topic = fresh()
    service = f"{topic}-service-1234567890"
    look = f"{topic}-look-1234567890"
    expected = {service: True, look: False}
    with LocalCluster(nodes=1) as source, source.connect() as client:
        client.topics.create(topic, partitions=1)
        with client.producer() as producer:
            producer.send_many(topic, [b"first", b"second"])
        for group in look, service, service:
            with client.consumer(topic, group=group) as consumer:
                consumer.commit(next(consumer))
        assert kept_by_group(source, topic) == expected
        assert backup("create", tmp_path / "backup", source) == 0

        mirror = Mirror(cluster, capsys, tmp_path)
        mirror.start("--from", source.bootstrap, "--topics", topic)
        try:
            until(lambda: kept_by_group(cluster, topic) == expected, "the mirror")
        finally:
            mirror.kill()
    with LocalCluster(nodes=1) as target:
        assert backup("restore", tmp_path / "backup", target) == 0
        assert kept_by_group(target, topic) == expected
