"""Kafka's listener and its share groups."""

from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.metadata import share_groups as shares
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.scheduling import call
from tests.simulation.scenes import FAST, acked, answer, batch, leader, produce, with_topic
from tests.simulation.share_client import GROUP, ShareClient

EARLIEST = {shares.OFFSET_RESET: "earliest"}


def listed(world, node, software):
    """The ids of the brokers that a node lists to a client which gives this name for its software."""
    client = ShareClient(world, node)
    client.call("ApiVersions", client_software_name=software, client_software_version="1")
    return [one["node_id"] for one in client.call("Metadata", topics=[])["brokers"]]


def with_kafka(*arguments, **options):
    """A `World` whose nodes advertise a Kafka listener. It is not bootstrapped yet."""
    world = World(*arguments, **options)
    world.advertises_kafka = True
    return world


def at_coordinator(world, group=GROUP, **options):
    """A client that is connected to the group's coordinator, once there is exactly one."""

    def found():
        nodes = world.nodes.values()
        return [one for one in nodes if not isinstance(one.broker.parts.groups.coordinator_of(group), pb.Error)]

    world.run_until(lambda: len(found()) == 1, 20, "no coordinator")
    return ShareClient(world, found()[0], group=group, **options)


def send(world, count, partition=0, value=b"v"):
    acked(world, produce(leader(world, partition), batch([value] * count), partition=partition))


def join(client, configs=EARLIEST):
    """Give the client's share group these configs, if any, and join it. Returns the client."""
    if configs:
        error_code = client.configure(configs)
        assert not error_code
    assert not client.heartbeat()["error_code"]
    client.world.run(0.5)
    return client


def started(records=6, partitions=1, configs=EARLIEST, pace=FAST):
    """Returns a world with records in each partition of `t`, a member of the share group at its coordinator, and the
    clients `a` and `b` at the leader of partition 0.
    """
    world, _ = with_topic(partitions=partitions, pace=pace)
    for partition in range(partitions):
        send(world, records, partition)
    return world, join(at_coordinator(world), configs), *(ShareClient(world, leader(world), name) for name in "ab")


def alter_queue(client, **policy):
    """Change the policy of the share group's only queue."""
    [queue] = shares.all_queues(client.broker.catalogue, GROUP)
    request = pb.AlterQueueRequest(name=queue.name, policy=policy, fields=list(policy))
    assert not answer(client.world, call(client.node, client.broker.parts.queue_admin.change, request)).error.code
    client.world.run(0.2)
