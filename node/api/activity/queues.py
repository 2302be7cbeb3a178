"""Describes replicated and transient queues alike, by virtual host and own name."""

from quorumlog.node.amqp.route_permissions import hide_maker
from quorumlog.node.amqp.routing import find_definition, native_definition
from quorumlog.node.broker.amqp.streams.server import LedStream
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.queues.exhausted_letters import keeps_exhausted
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.replicated.message import Status
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto import client_pb2 as pb

QueueName = tuple[str, str]
"""A virtual host, and a name in it."""


def own_name(catalogue: CatalogueState, stored_as: str) -> QueueName:
    """What AMQP clients call a work queue."""
    declared = catalogue.amqp.replicated.get(stored_as)
    return (DEFAULT_VHOST, stored_as) if declared is None else (declared.vhost, declared.name)


def queue_names(catalogue: CatalogueState) -> list[QueueName]:
    """The names of all queues."""
    native = ((DEFAULT_VHOST, name) for name in catalogue.queues if name not in catalogue.amqp.replicated)
    return [*catalogue.amqp.queues, *native]


def describe_queue(broker: Broker, name: QueueName, *, counts: bool) -> ap.Queue | None:
    """The queue, with the partitions that this node leads. This does not count as a use for `x-expires`."""
    catalogue = broker.catalogue
    server = broker.parts.amqp.server
    vhost, own = name
    source = catalogue.letter_sources.get(own) if vhost == DEFAULT_VHOST else None
    definition = find_definition(catalogue, *name) if source is None else native_definition(catalogue.queues[own])
    if definition is None:
        return None
    queue = ap.Queue(definition=definition, declared=name in catalogue.amqp.queues, partitions=1)
    hide_maker(queue.definition)
    queue.letters_of = "" if source is None else source.queue
    if definition.policy and (policy := catalogue.amqp.policies_of(definition.vhost).get(definition.policy)):
        queue.policy_definition = policy.definition
    if definition.stream:
        queue.topic = definition.stored_as
        if counts and (stream := broker.parts.streams.led(queue.topic, definition.queue_id)):
            queue.led.append(_describe_stream(stream))
        return queue
    if definition.stored_as:
        queue.topic = catalogue.queues[definition.stored_as].topic
        queue.max_attempts = catalogue.queues[definition.stored_as].policy.max_attempts
        queue.keeps_exhausted = keeps_exhausted(catalogue, catalogue.queues[definition.stored_as])
        partitions = catalogue.topics[queue.topic].partitions
        queue.partitions = len(partitions)
        dispatchers = [broker.parts.queues.running(one.group_id, definition.queue_id) for one in partitions]
    else:
        dispatchers = [server.transient_dispatcher(definition)]
    for partition, dispatcher in enumerate(dispatchers):
        if counts and dispatcher is not None:
            led = _describe_partition(dispatcher, partition)
            led.stats.workers = broker.parts.amqp.consumers.consumer_count(definition.queue_id, partition, dispatcher)
            led.published += (bypassed := server.bypassed(definition.queue_id))
            led.delivered += bypassed
            queue.led.append(led)
    return queue


def _describe_stream(stream: LedStream) -> ap.Partition:
    replica = stream.leader.replica
    stats = pb.QueueStats(
        ready=stream.messages,
        workers=len(stream.readers),
        leader_epoch=stream.leader.term,
        totals={"missed": stream.missed},
    )
    return ap.Partition(
        stats=stats, size_bytes=replica.log.size_bytes, published=replica.high_watermark, delivered=stream.delivered
    )


def _describe_partition(dispatcher: Dispatcher, partition: int) -> ap.Partition:
    stats = stats_of(dispatcher)
    starts = dispatcher.queue.start_offsets
    stats.source.partition = partition
    stats.leader_epoch = dispatcher.log.term
    stats.dead_letters = dispatcher.queue.policy.dead_letters
    leased_bytes = dispatcher.table.sizes[Status.LEASED]
    return ap.Partition(
        stats=stats,
        size_bytes=dispatcher.table.size_bytes + leased_bytes,
        leased_bytes=leased_bytes,
        published=max(0, dispatcher.log.end - (starts[partition] if partition < len(starts) else 0)),
        delivered=dispatcher.leases.granted,
    )
