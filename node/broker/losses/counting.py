"""Counts what goes with a topic, with an edit of the AMQP topology, or under lower limits. Needs current metadata."""

from collections.abc import Collection, Iterable, Mapping
from math import inf
from typing import Final

from quorumlog.common.amqp.arguments import DELAYED_PREFIX
from quorumlog.common.mirrors.health import STALE_SECONDS
from quorumlog.node.amqp.arguments import policy_of
from quorumlog.node.amqp.errors import AmqpError
from quorumlog.node.broker.amqp.cluster import COUNT_SECONDS, Cluster
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.losses import routes
from quorumlog.node.broker.losses.jobs import lowers_limits, narrows_tags
from quorumlog.node.broker.losses.partitions import PartitionLosses, lowers_retention
from quorumlog.node.broker.losses.routes import Edit, EditedVhost
from quorumlog.node.broker.losses.rows import Loss, of_queue, unknown
from quorumlog.node.metadata.configs import effective
from quorumlog.node.metadata.mqtt_topics import is_marked
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.queues.dead_letters import names_dead_letters
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table
from quorumlog.proto.internal_pb2 import LossQuery, TopicMirror
from quorumlog.proto.names import MQTT_MESSAGES, MQTT_RETAINED, SCHEMAS_TOPIC
from quorumlog.proto.relay_pb2 import Request

_CLUSTER_NEEDS: Final = {
    MQTT_MESSAGES: "the cluster keeps the sessions of all MQTT clients in it, with the messages that they are owed",
    MQTT_RETAINED: "the cluster keeps all retained MQTT messages in it",
    SCHEMAS_TOPIC: "the cluster keeps all schemas in it, without which records with their ids cannot be decoded",
}
"""By topic."""
_RETENTION_RISK: Final = "if the archiver stops or falls behind, records are deleted before they are archived"
_DEFAULT_RETENTION_RISK: Final = (
    "the default retention begins to delete records. It waits for the archiver only while the archiver's group has "
    "a position in their partition; otherwise they can go before they are archived"
)
JOB_KINDS: Final = (Loss.JOBS, Loss.RETRYING)


class Counting:
    """Asks the partitions' leaders, and the nodes that hold transient queues."""

    def __init__(self, context: BrokerContext, partitions: PartitionLosses, amqp: Cluster) -> None:
        self._catalogue = context.catalogue
        self._clock = context.clock
        self._partitions = partitions
        self._amqp = amqp

    async def whole_topic(self, topic: Topic) -> list[Loss]:
        """Its records and timers, its queues, and the routes from elsewhere to those."""
        own_queues = self._catalogue.queues_of(topic.topic_id)
        stored = [queue.name for queue in own_queues]
        rows = [of_queue(queue, Loss.DEFINITION, 1) for queue in own_queues if not queue.group]
        if (stream := self._catalogue.amqp.streams.get(topic.name)) is not None:
            stored.append(topic.name)
            rows.append(routes.of_amqp_queue(stream, Loss.DEFINITION))
        rows += await self.routes_to(stored, [topic.name])
        return rows + await self._partitions.ask_all(topic, LossQuery(everything=True))

    async def routes_to(self, stored_names: Collection[str], topics: Collection[str] = ()) -> list[Loss]:
        """What goes with the work queues or streams of these names, and with these topics."""
        catalogue = self._catalogue
        sources = {source for name in stored_names for source in catalogue.dead_letter_sources.get(name, ())}
        rows = [of_queue(catalogue.queues[name], Loss.DEAD_LETTER_ROUTE, 1) for name in sources - set(stored_names)]
        for edit in routes.deletion_of(catalogue, stored_names, topics):
            rows += await self.with_edit(edit)
        return rows

    async def with_edit(self, edit: Edit) -> list[Loss]:
        """What goes with an edit of the topology."""
        edited = EditedVhost(self._catalogue, edit)
        # The caller counts the messages of the queues that it removes.
        exchanges = [name for name in edited.removed_exchanges if DELAYED_PREFIX + name not in edit.removed_queues]
        return list(edited.losses()) + await self.delayed_messages(edit.vhost, exchanges)

    async def under_configs(self, topic: Topic, configs: Mapping[str, str]) -> list[Loss]:
        """What a topic's new configs delete."""
        has_retention = not any(queue.owns_topic for queue in self._catalogue.queues_of(topic.topic_id))
        if not (has_retention and lowers_retention(topic.configs, configs)):
            return []
        rows = await self._partitions.ask_all(topic, LossQuery(configs=LossQuery.Configs(values=configs)))
        return guarded_if_any(topic, rows) + _archives_at_risk(rows, configs)

    async def following_source(self, topic: Topic, mirror: TopicMirror, configs: Mapping[str, str]) -> list[Loss]:
        """Without a retention of its own, a copy also deletes what its source has deleted."""
        starts = dict(enumerate(mirror.report.details.source_starts))
        queries = {
            number: LossQuery(configs=LossQuery.Configs(values=configs, source_start=starts.get(number, 0)))
            for number in range(len(topic.partitions))
        }
        rows = guarded_if_any(topic, await self._partitions.ask(topic, queries))
        if not starts or self._clock.wall_ms() - mirror.contact_ms > STALE_SECONDS * 1000:
            reason = "the copy would delete what its source has deleted, and the mirror has not reported that lately"
            rows.append(unknown(Loss.TOPIC, topic.name, reason))
        return rows

    async def under_limits(self, altered: pb.Queue, target: str | None, *, may_expire: bool = False) -> list[Loss]:
        """`target` is the result of `dead_letter_target`."""
        current = self._catalogue.queues[altered.name]
        if not (may_expire or lowers_limits(current.policy, altered.policy)):
            return []
        query = LossQuery(limits=LossQuery.Limits(altered=altered, may_expire=may_expire))
        rows = await self._partitions.ask_all(self._catalogue.topics[current.topic], query)
        return rows if narrows_tags(current.policy, altered.policy) else _dead_lettered(rows, target)

    async def delayed_messages(self, vhost: str, exchanges: Iterable[str]) -> list[Loss]:
        """Those of the delayed exchanges among these. Due ones wait for their routing as jobs."""
        delay_queues = self._catalogue.amqp.delay_queues
        holders = {
            name: self._catalogue.queues[delay_queues[vhost, name].stored_as]
            for name in sorted(exchanges)
            if (vhost, name) in delay_queues
        }
        topics = [self._catalogue.topics[queue.topic] for queue in holders.values()]
        rows = []
        for (name, queue), topic in zip(holders.items(), topics, strict=True):
            exchange = routes.of_exchange(vhost, name, Loss.DELAYED)
            for row in await self._partitions.ask_all(topic, LossQuery(queue_id=queue.queue_id)):
                row.kind = Loss.DELAYED if row.kind in JOB_KINDS else row.kind
                row.owner = exchange.owner
                row.name = exchange.name
                rows.append(row)
        return rows

    async def transient_messages(self, queue: pb.AmqpQueue) -> Loss:
        """The messages that wait in a transient queue."""
        row = routes.of_amqp_queue(queue, Loss.JOBS, 0)
        try:
            found = self._amqp.routes.queue(queue.vhost, queue.name)
            counts = found and await self._amqp.call(found, Request(describe=True), COUNT_SECONDS)
        except AmqpError:
            return unknown(row.owner, row.name, "the node that holds it has not answered")
        row.count = counts.messages if counts else 0
        return row

    async def transient_under_limits(self, altered: pb.AmqpQueue, target: str | None) -> list[Loss]:
        """Its node tells only how many messages wait."""
        row = await self.transient_messages(altered)
        row.precision = Loss.AT_MOST
        policy = policy_of(altered)
        limits_only_length = not (policy.HasField("ttl_ms") or policy.HasField("max_bytes"))
        if limits_only_length and expires_ms(altered) == inf:
            row.count = max(0, row.count - policy.max_length)
        return _dead_lettered([row], target)


def guard(topic: Topic) -> list[Loss]:
    """A row if the cluster itself relies on the topic."""
    if not is_marked(topic) and topic.name != SCHEMAS_TOPIC:
        return []
    return [Loss(kind=Loss.GUARDED, name=topic.name, reason=_CLUSTER_NEEDS[topic.name])]


def guarded_if_any(topic: Topic, rows: list[Loss]) -> list[Loss]:
    """The rows, after the topic's `guard` if they count anything."""
    return guard(topic) + rows if any(row.count for row in rows) else rows


def dead_letter_target(stored: pb.Queue | None, declared: pb.AmqpQueue | None, edited: EditedVhost) -> str | None:
    """Where the messages go that a queue's limits remove, such as "queue 'mail.dead'". None if they are dropped."""
    if stored is not None and names_dead_letters(stored):
        return f"queue {stored.policy.dead_letters!r}"
    if declared is not None and edited.routes_dead_letters(declared):
        return f"exchange {decode_table(declared.arguments)['x-dead-letter-exchange']!r}"
    return None


def expires_ms(queue: pb.AmqpQueue) -> float:
    """For how long it may be unused before it is deleted."""
    value = decode_table(queue.arguments).get("x-expires")
    return value if isinstance(value, int) else inf


def _archives_at_risk(rows: Iterable[Loss], configs: Mapping[str, str]) -> list[Loss]:
    """An archiver that has caught up loses nothing just now, but does when it next stops or falls behind."""
    config = effective(configs)
    waits = config.keeps_unread and config.retention_bytes is None and not config.compact
    reason = _DEFAULT_RETENTION_RISK if waits else _RETENTION_RISK
    archives = {(row.name, row.topic) for row in rows if row.kind == Loss.UNARCHIVED}
    return [
        Loss(kind=Loss.GUARDED, owner=Loss.ARCHIVE, name=name, topic=topic, reason=reason) for name, topic in archives
    ]


def _dead_lettered(rows: list[Loss], target: str | None) -> list[Loss]:
    for row in rows:
        if target is not None and row.kind == Loss.JOBS:
            row.is_dead_lettered = True
            row.reason = f", to {target}"
    return rows
