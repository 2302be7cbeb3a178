"""A group's starts, and whether it is throw-away, in a restored backup and on a mirror."""

import pytest

from quorumlog.proto import client_pb2 as pb
from tests.harness.waiting import WAIT, until
from tests.tools.backup.backups import backup
from tests.tools.mirror.mirrors import Mirror

pytestmark = [pytest.mark.slow, pytest.mark.processes]

# These two names look generated. Only the first group is continued by a second consumer.
SERVICE = "service-1234567890"
LOOK = "look-1234567890"
KEPT = {SERVICE: True, LOOK: False}
POSITIONS = [(1, None), (None, 0)]
"""Of the group "billing": a commit in the first partition, and a start in the added one."""


def positions(client):
    known = "billing" in {one.group for one in client.groups.list()}
    return [(one.offset, one.start) for one in client.groups.describe("billing").offsets] if known else []


def kept_by_group(cluster):
    listed = cluster.node(1).groups.ListGroups(pb.ListGroupsRequest(), timeout=WAIT)
    return {one.group: one.is_kept for one in listed.groups if one.group in KEPT}


def test_backups_and_mirrors_keep_starts_as_starts_and_continued_groups_lasting(make_cluster, capsys, tmp_path):
    source = make_cluster(1).up()
    with source.connect() as client:
        for topic in "orders", "events":
            client.topics.create(topic, partitions=1)
            with client.producer() as producer:
                producer.send_many(topic, [b"first", b"second"])
        for topic, group in ("orders", "billing"), ("events", LOOK), ("events", SERVICE), ("events", SERVICE):
            with client.consumer(topic, group=group) as consumer:
                consumer.commit(next(consumer))
        client.topics.add_partitions("orders", total=2)
        until(lambda: positions(client) == POSITIONS, "the start", 0.1)
    assert kept_by_group(source) == KEPT
    assert backup("create", tmp_path / "backup", source) == 0

    standby = make_cluster(1).up()
    mirror = Mirror(standby, capsys, tmp_path)
    mirror.start("--from", source.bootstrap, "--topics", "orders,events")
    try:
        with standby.connect() as client:
            until(lambda: positions(client) == POSITIONS, "the mirrored positions", 0.3)
        until(lambda: kept_by_group(standby) == KEPT, "the mirrored groups", 0.3)
    finally:
        mirror.kill()

    restored = make_cluster(1).up()
    assert backup("restore", tmp_path / "backup", restored) == 0
    with restored.connect() as client:
        assert positions(client) == POSITIONS
    assert kept_by_group(restored) == KEPT
