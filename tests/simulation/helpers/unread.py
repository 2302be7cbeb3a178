"""Readers that fall behind, and the days and disks that would cost them records."""

from dataclasses import replace

from quorumlog.chaos.sim.clients.members import SimMember
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.proto import client_pb2 as pb
from tests.simulation.consumers import call, store
from tests.simulation.scenes import fetch, fetched, leader, replica_of

DAY_SECONDS = 86_400
HOUR_SECONDS = 0.25
RETENTION_SECONDS = 4.0
"""In a `quick_world`, the hours of groups and the retention of their offsets are this short."""


def quick_world(seed, group_settings, **options):
    """For the `make` of a scene."""
    settings = replace(group_settings, hour_seconds=HOUR_SECONDS, retention_seconds=RETENTION_SECONDS)
    return World(seed, group_settings=settings, groups_partitions=2, **options)


def fill(world, count, partition=0, topic="t"):
    for _ in range(count):
        store(world, b"x" * 100, partition=partition, topic=topic)


def visit(world, group, topic="t", seconds=2.0):
    """A member joins, reads and commits all records, and leaves."""
    member = SimMember(world, world.rng.randrange(1 << 20), group, [topic], [])
    world.run(seconds)
    member.leave()
    world.run(0.3)


def group_names(world):
    return {group.name for broker in world.brokers().values() for group in broker.parts.groups.led_groups()}


def set_space(node, *, is_low):
    """Put a node's free space below or above the floor for copies. It is far from full."""
    node.broker.gate.disk_free_bytes = 1 << 40
    node.broker.gate.copy_floor_bytes = 1 << 41 if is_low else 0


def set_margin(monkeypatch, size_bytes=1000):
    """Shrink the room between a filling disk and a full one, so that a hold of a tenth of this matters."""
    monkeypatch.setattr("quorumlog.node.broker.unread.filling_disk.margin_bytes", lambda *_: size_bytes)


def pass_days(world, days, seconds=2.0):
    """Set all wall clocks to so many days after the start, and give retention time to act."""
    for node in world.nodes.values():
        node.clock.set_wall_offset(days * DAY_SECONDS)
    world.run(seconds)


def log_start(world, partition=0, topic="t"):
    return replica_of(leader(world, partition, topic), partition, topic).log_start_offset


def stored_offsets(world, topic):
    """The offsets of the records that partition 0 still has, also those that only MQTT's sessions can read."""
    node = leader(world, topic=topic)
    offsets = []
    offset = 0
    while True:
        offset = max(offset, replica_of(node, topic=topic).log_start_offset)
        part = fetched(world, fetch(node, offset, topic=topic, with_overdue=True))
        if part.error.code == pb.OUT_OF_RANGE:  # a trim came between
            continue
        assert not part.error.code, part.error
        if not part.rows.records:
            return offsets
        offsets += [one.offset for one in part.rows.records]
        offset = offsets[-1] + 1


def at_coordinator(world, group, method, request):
    """Make a request of `ClientApi` at a group's coordinator."""
    broker = next(iter(world.brokers().values()))
    _, place = broker.catalogue.partition_of(broker.parts.groups.raft_group_of(group))
    node = leader(world, place.partition, GROUPS_TOPIC)
    return call(world, lambda api: getattr(api, method), request, node)


def commit(world, group, offset, partition=0, topic="t", *, leader_epoch=None, metadata="", **fields):
    """Commit without membership, as an operator's reset does."""
    request = pb.CommitOffsetsRequest(group=group, **fields)
    place = pb.TopicPartition(topic=topic, partition=partition)
    request.offsets.add(partition=place, offset=offset, leader_epoch=leader_epoch, metadata=metadata)
    response = at_coordinator(world, group, "commit_offsets", request)
    assert not response.error.code
    assert not response.results[0].error.code


def delete_group(world, group):
    assert not at_coordinator(world, group, "delete_group", pb.DeleteGroupRequest(group=group)).error.code
