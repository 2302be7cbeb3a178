"""Answers PreviewLoss: checks a call as the leader of `__cluster` would, and decides which of its losses it names.

A topic's name covers its records. A queue's covers its messages and bindings, and an exchange's its own bindings.
A setting names nothing that it removes.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from math import inf
from typing import Final

from quorumlog.common.amqp.arguments import DELAYED_PREFIX
from quorumlog.common.mirrors.health import STALE_SECONDS, follows_log_start
from quorumlog.node.amqp.arguments import policy_of
from quorumlog.node.amqp.decisions import decide
from quorumlog.node.amqp.errors import AmqpError
from quorumlog.node.amqp.routing import find_definition
from quorumlog.node.broker.amqp.cluster import COUNT_SECONDS, Cluster
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.losses import routes
from quorumlog.node.broker.losses.groups import GroupLosses
from quorumlog.node.broker.losses.jobs import lowers_limits
from quorumlog.node.broker.losses.partitions import PartitionLosses, lowers_retention
from quorumlog.node.broker.losses.rows import Loss, counted_together, of_queue, unknown
from quorumlog.node.metadata import decisions, queues
from quorumlog.node.metadata.amqp_topology import PREDECLARED
from quorumlog.node.metadata.mirrors import handed_back, in_effect, with_own_configs
from quorumlog.node.metadata.mqtt_topics import is_marked, refuse_share_deletion
from quorumlog.node.metadata.schemas_topic import refuse_registry_trim
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.util.tasks import Refused, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import AmqpRequest, ChangeAmqp, LossQuery, TopicMirror
from quorumlog.proto.names import MQTT_MESSAGES, MQTT_RETAINED, SCHEMAS_TOPIC
from quorumlog.proto.relay_pb2 import Request

_CLUSTER_NEEDS: Final = {
    MQTT_MESSAGES: "the cluster keeps the sessions of all MQTT clients in it, with the messages that they are owed",
    MQTT_RETAINED: "the cluster keeps all retained MQTT messages in it",
    SCHEMAS_TOPIC: "the cluster keeps all schemas in it, without which records with their ids cannot be decoded",
}
"""By topic."""
_MESSAGES: Final = (Loss.JOBS, Loss.RETRYING)


class LossPreview:
    """Its methods need current metadata, answer with all names, and raise Refused or AmqpError as the call would."""

    def __init__(
        self,
        context: BrokerContext,
        partitions: PartitionLosses,
        groups: GroupLosses,
        amqp: Cluster,
        place: queues.PlaceTopic,
    ) -> None:
        self.groups = groups
        self._catalogue = context.catalogue
        self._clock = context.clock
        self._tasks = context.tasks
        self._partitions = partitions
        self._amqp = amqp
        self._place = place

    async def delete_topic(self, request: pb.DeleteTopicRequest) -> list[Loss]:
        topic = self._catalogue.topics[_accepted(decisions.delete_topic(self._catalogue, request)).name]
        rows = _guard(topic) + await self._whole_topic(topic)
        return _naming(rows, [Loss.RECORDS], topic.name)

    async def alter_topic(self, request: pb.AlterTopicRequest) -> list[Loss]:
        decision = _accepted(decisions.alter_topic(self._catalogue, request))
        topic = self._catalogue.topics[decision.name]
        if topic.mirror is None or topic.mirror.promoted:
            return await self._under_configs(topic, decision.configs)
        # A retention from the source deletes nothing yet. One that is set here does, even if it is no lower.
        own_configs = set(topic.mirror.own_configs).difference(request.reset).union(request.set)
        mirror = with_own_configs(topic.mirror, own_configs)
        assert mirror is not None
        after = in_effect({**decision.configs, **handed_back(topic.configs, topic.mirror, request.reset)}, mirror)
        followed = follows_log_start(topic.mirror)
        topic = replace(topic, configs=in_effect(topic.configs, topic.mirror))
        if follows_log_start(mirror) and not followed:
            return await self._following_source(topic, mirror, after)
        return await self._under_configs(topic, after)

    async def delete_records(self, request: pb.PreviewLossRequest.Offsets) -> list[Loss]:
        if (named := self._catalogue.topic(request.topic)) is not None:
            check(refuse_registry_trim(named))
        deletion = pb.DeleteTopicRequest(name=request.topic)
        topic = self._catalogue.topics[_accepted(decisions.delete_topic(self._catalogue, deletion)).name]
        if (highest := max(request.by_partition, default=0)) >= len(topic.partitions):
            raise Refused(make_error(pb.UNKNOWN_PARTITION, f"topic {topic.name!r} has no partition {highest}"))
        queries = {number: LossQuery(before_offset=offset) for number, offset in sorted(request.by_partition.items())}
        rows = _guarded_if_any(topic, await self._partitions.ask(topic, queries))
        return _naming(rows, [Loss.RECORDS], topic.name)

    async def delete_queue(self, request: pb.DeleteQueueRequest) -> list[Loss]:
        _accepted(queues.delete_queue(self._catalogue, request))
        queue = self._catalogue.queues[request.name]
        check(refuse_share_deletion(queue))
        topic = self._catalogue.topics[queue.topic]
        if queue.owns_topic:
            rows = await self._whole_topic(topic)
        else:
            rows = list(routes.to_stored(self._catalogue, queue.name))
            rows += await self._partitions.ask_all(topic, LossQuery(queue_id=queue.queue_id))
            rows = _naming(rows, [Loss.UNKNOWN])  # its partitions hold nothing but its messages
        rows = [row for row in rows if (row.kind, row.owner, row.name) != (Loss.DEFINITION, Loss.QUEUE, queue.name)]
        return _naming(_naming(rows, [Loss.BINDINGS]), _MESSAGES, queue.group or queue.name)

    async def alter_queue(self, request: pb.AlterQueueRequest) -> list[Loss]:
        change = _accepted(queues.alter_queue(self._catalogue, request, self._place))
        return await self._under_limits(change.put[0], may_expire=False)

    async def purge_queue(self, request: pb.PreviewLossRequest.Purge) -> list[Loss]:
        if (queue := self._catalogue.queues.get(request.queue)) is None:
            raise Refused(queues.no_queue(self._catalogue, request.queue))
        query = LossQuery(queue_id=queue.queue_id, only_waiting=True)
        kinds = [Loss.UNKNOWN, Loss.JOBS]
        kinds += [Loss.RETRYING] if request.retrying else []
        kinds += [Loss.DELAYED] if request.delayed else []
        rows = await self._partitions.ask_all(self._catalogue.topics[queue.topic], query)
        return _naming([row for row in rows if row.kind in kinds], kinds)

    async def delete_amqp_queue(self, vhost: str, name: str) -> list[Loss]:
        if (queue := find_definition(self._catalogue, vhost, name)) is None:
            return []
        self._decide(AmqpRequest(delete_queues=pb.AmqpTopology(queues=[queue])))
        if queue.stream:
            rows = await self._whole_topic(self._catalogue.topics[queue.stored_as])
            rows = [row for row in rows if (row.kind, row.name) != (Loss.DEFINITION, queue.stored_as)]
            return _naming(rows, [Loss.RECORDS, Loss.BINDINGS])
        if queue.stored_as:
            return await self.delete_queue(pb.DeleteQueueRequest(name=queue.stored_as))
        rows = [*routes.to_queue(self._catalogue.amqp, vhost, name), await self._transient_messages(queue)]
        return _naming(rows, [Loss.JOBS, Loss.BINDINGS, Loss.UNKNOWN])

    async def delete_exchange(self, vhost: str, name: str) -> list[Loss]:
        change = self._decide(AmqpRequest(delete_exchange=pb.AmqpExchange(vhost=vhost, name=name)))
        own_name = routes.of_exchange(vhost, name, Loss.BINDINGS).name
        rows = _naming(routes.through_exchange(self._catalogue.amqp, vhost, name), [Loss.BINDINGS], own_name)
        return rows + await self._delayed_messages(change)

    async def delete_vhost(self, vhost: str) -> list[Loss]:
        change = self._decide(AmqpRequest(delete_vhost=vhost))
        topology = self._catalogue.amqp
        rows = [Loss(kind=Loss.DEFINITION, owner=Loss.POLICY, name=one, count=1) for one in topology.policies_of(vhost)]
        for exchange in change.remove.exchanges:
            bindings = len(topology.exchanges[vhost, exchange.name].bindings.all)
            rows.append(routes.of_exchange(vhost, exchange.name, Loss.BINDINGS, bindings))
            if exchange.name not in PREDECLARED:
                rows.append(routes.of_exchange(vhost, exchange.name, Loss.DEFINITION))
        return _naming(rows, [Loss.DEFINITION, Loss.BINDINGS]) + await self._delayed_messages(change)

    async def change_policy(self, request: AmqpRequest) -> list[Loss]:
        """A policy that is deleted may leave its queues to one with lower limits."""
        change = self._decide(request)
        before = [self._catalogue.amqp.queues[queue.vhost, queue.name] for queue in change.put.queues]
        altered = {queue.name: queue for queue in change.queues.put}
        counts = [
            self._under_configs(self._catalogue.topics[topic.name], topic.configs)
            for topic in change.queues.altered_topics
        ]
        for old, new in zip(before, change.put.queues, strict=True):
            may_expire = _expires_ms(new) < _expires_ms(old)
            if new.stored_as in altered:
                counts.append(self._under_limits(altered[new.stored_as], may_expire=may_expire))
            elif not new.stored_as and (may_expire or lowers_limits(policy_of(old), policy_of(new))):
                counts.append(self._transient_under_limits(new))
        return await counted_together(self._tasks, counts)

    def _decide(self, request: AmqpRequest) -> ChangeAmqp:
        return decide(self._catalogue, request, self._place) or ChangeAmqp()

    async def _whole_topic(self, topic: Topic) -> list[Loss]:
        """Its records and timers, its queues, and the routes from elsewhere to those."""
        own_queues = self._catalogue.queues_of(topic.topic_id)
        stored = [queue.name for queue in own_queues]
        rows = [of_queue(queue, Loss.DEFINITION, 1) for queue in own_queues if not queue.group]
        if (stream := self._catalogue.amqp.streams.get(topic.name)) is not None:
            stored.append(topic.name)
            rows.append(routes.of_amqp_queue(stream, Loss.DEFINITION))
        for name in stored:
            leading_here = routes.to_stored(self._catalogue, name)
            rows += [row for row in leading_here if row.kind != Loss.DEAD_LETTER_ROUTE or row.name not in stored]
        return rows + await self._partitions.ask_all(topic, LossQuery(everything=True))

    async def _under_configs(self, topic: Topic, configs: Mapping[str, str]) -> list[Loss]:
        has_retention = not any(queue.owns_topic for queue in self._catalogue.queues_of(topic.topic_id))
        if not (has_retention and lowers_retention(topic.configs, configs)):
            return []
        query = LossQuery(configs=LossQuery.Configs(values=configs))
        return _guarded_if_any(topic, await self._partitions.ask_all(topic, query))

    async def _following_source(self, topic: Topic, mirror: TopicMirror, configs: Mapping[str, str]) -> list[Loss]:
        """Without a retention of its own, a copy also deletes what its source has deleted."""
        starts = dict(enumerate(mirror.report.details.source_starts))
        queries = {
            number: LossQuery(configs=LossQuery.Configs(values=configs, source_start=starts.get(number, 0)))
            for number in range(len(topic.partitions))
        }
        rows = _guarded_if_any(topic, await self._partitions.ask(topic, queries))
        if not starts or self._clock.wall_ms() - mirror.contact_ms > STALE_SECONDS * 1000:
            reason = "the copy would delete what its source has deleted, and the mirror has not reported that lately"
            rows.append(unknown(Loss.TOPIC, topic.name, reason))
        return rows

    async def _under_limits(self, altered: pb.Queue, *, may_expire: bool) -> list[Loss]:
        current = self._catalogue.queues[altered.name]
        if not (may_expire or lowers_limits(current.policy, altered.policy)):
            return []
        query = LossQuery(limits=LossQuery.Limits(altered=altered, may_expire=may_expire))
        return await self._partitions.ask_all(self._catalogue.topics[current.topic], query)

    async def _delayed_messages(self, change: ChangeAmqp) -> list[Loss]:
        """Those of the delayed exchanges that a change deletes. Due ones wait for their routing as jobs."""
        holders = [
            (self._catalogue.queues[name], self._catalogue.amqp.replicated[name]) for name in change.queues.remove
        ]
        topics = [self._catalogue.topics[queue.topic] for queue, _ in holders]
        rows = []
        for (queue, declared), topic in zip(holders, topics, strict=True):
            exchange = routes.of_exchange(declared.vhost, declared.name.removeprefix(DELAYED_PREFIX), Loss.DELAYED)
            for row in await self._partitions.ask_all(topic, LossQuery(queue_id=queue.queue_id)):
                row.kind = Loss.DELAYED if row.kind in _MESSAGES else row.kind
                row.owner = exchange.owner
                row.name = exchange.name
                rows.append(row)
        return rows

    async def _transient_messages(self, queue: pb.AmqpQueue) -> Loss:
        row = routes.of_amqp_queue(queue, Loss.JOBS, 0)
        try:
            found = self._amqp.routes.queue(queue.vhost, queue.name)
            counts = found and await self._amqp.call(found, Request(describe=True), COUNT_SECONDS)
        except AmqpError:
            return unknown(row.owner, row.name, "the node that holds it has not answered")
        row.count = counts.messages if counts else 0
        return row

    async def _transient_under_limits(self, altered: pb.AmqpQueue) -> list[Loss]:
        """Its node tells only how many messages wait."""
        row = await self._transient_messages(altered)
        row.precision = Loss.AT_MOST
        policy = policy_of(altered)
        limits_only_length = not (policy.HasField("ttl_ms") or policy.HasField("max_bytes"))
        if limits_only_length and _expires_ms(altered) == inf:
            row.count = max(0, row.count - policy.max_length)
        return [row]


def _accepted[T](decision: T | pb.Error) -> T:
    if isinstance(decision, pb.Error):
        raise Refused(decision)
    return decision


def _naming(rows: Iterable[Loss], kinds: Iterable[Loss.Kind.ValueType], name: str | None = None) -> list[Loss]:
    """Mark the rows of these kinds as named by the call; with a `name`, only those of that owner."""
    marked = list(rows)
    for row in marked:
        row.is_named |= row.kind in kinds and name in (None, row.name)
    return marked


def _guard(topic: Topic) -> list[Loss]:
    if not is_marked(topic) and topic.name != SCHEMAS_TOPIC:
        return []
    return [Loss(kind=Loss.GUARDED, name=topic.name, reason=_CLUSTER_NEEDS[topic.name])]


def _guarded_if_any(topic: Topic, rows: list[Loss]) -> list[Loss]:
    return _guard(topic) + rows if any(row.count for row in rows) else rows


def _expires_ms(queue: pb.AmqpQueue) -> float:
    """For how long it may be unused before it is deleted."""
    value = decode_table(queue.arguments).get("x-expires")
    return value if isinstance(value, int) else inf
