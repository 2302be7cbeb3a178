"""Readers that fall behind, and the days and disks that would cost them records."""

from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.proto import client_pb2 as pb
from tests.simulation.consumers import call
from tests.simulation.scenes import leader, replica_of

DAY_SECONDS = 86_400


def pass_days(world, days, seconds=2.0):
    """Set all wall clocks to so many days after the start, and give retention time to act."""
    for node in world.nodes.values():
        node.clock.set_wall_offset(days * DAY_SECONDS)
    world.run(seconds)


def log_start(world, partition=0, topic="t"):
    return replica_of(leader(world, partition, topic), partition, topic).log_start_offset


def at_coordinator(world, group, method, request):
    """Make a request of `ClientApi` at a group's coordinator."""
    broker = next(iter(world.brokers().values()))
    _, place = broker.catalogue.partition_of(broker.parts.groups.raft_group_of(group))
    node = leader(world, place.partition, GROUPS_TOPIC)
    return call(world, lambda api: getattr(api, method), request, node)


def commit(world, group, offset, partition=0, topic="t"):
    """Commit without membership, as an operator's reset does."""
    request = pb.CommitOffsetsRequest(group=group)
    request.offsets.add(partition=pb.TopicPartition(topic=topic, partition=partition), offset=offset)
    response = at_coordinator(world, group, "commit_offsets", request)
    assert not response.error.code
    assert not response.results[0].error.code


def delete_group(world, group):
    assert not at_coordinator(world, group, "delete_group", pb.DeleteGroupRequest(group=group)).error.code
