"""Answers PreviewLoss: checks a call as the leader of `__cluster` would, and decides which of its losses it names.

A topic's name covers its records. A queue's covers its messages and bindings, and an exchange's its own bindings.
A setting names nothing that it removes.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from quorumlog.common.amqp.bindings import Binding
from quorumlog.common.mirrors.health import follows_log_start
from quorumlog.node.amqp import policies
from quorumlog.node.amqp.decisions import decide
from quorumlog.node.amqp.routing import find_definition
from quorumlog.node.broker.amqp.cluster import Cluster
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.losses import routes, settings
from quorumlog.node.broker.losses.counting import JOB_KINDS, Counting, dead_letter_target, guard, guarded_if_any
from quorumlog.node.broker.losses.groups import GroupLosses
from quorumlog.node.broker.losses.partitions import PartitionLosses
from quorumlog.node.broker.losses.policies import PolicyLosses
from quorumlog.node.broker.losses.routes import Edit, EditedVhost
from quorumlog.node.broker.losses.rows import Loss, of_queue
from quorumlog.node.metadata import decisions, queues
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST, PREDECLARED
from quorumlog.node.metadata.mirrors import handed_back, in_effect, with_own_configs
from quorumlog.node.metadata.mqtt_topics import refuse_share_deletion
from quorumlog.node.metadata.schemas_topic import refuse_registry_trim
from quorumlog.node.util.tasks import Refused, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import AmqpRequest, ChangeAmqp, LossQuery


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
        self._partitions = partitions
        self._counting = Counting(context, partitions, amqp)
        self._policies = PolicyLosses(context, self._counting)
        self._place = place

    async def delete_topic(self, request: pb.DeleteTopicRequest) -> list[Loss]:
        topic = self._catalogue.topics[_accepted(decisions.delete_topic(self._catalogue, request)).name]
        rows = guard(topic) + await self._counting.whole_topic(topic)
        for row in rows:
            row.is_named &= row.kind != Loss.BINDINGS  # they belong to its queues
        return _naming(rows, [Loss.RECORDS], topic.name)

    async def alter_topic(self, request: pb.AlterTopicRequest) -> list[Loss]:
        decision = _accepted(decisions.alter_topic(self._catalogue, request))
        topic = self._catalogue.topics[decision.name]
        if topic.mirror is None or topic.mirror.promoted:
            changed = settings.of_topic(topic.name, topic.configs, decision.configs)
            return changed + await self._counting.under_configs(topic, decision.configs)
        # A retention from the source deletes nothing yet. One that is set here does, even if it is no lower.
        own_configs = set(topic.mirror.own_configs).difference(request.reset).union(request.set)
        mirror = with_own_configs(topic.mirror, own_configs)
        assert mirror is not None
        after = in_effect({**decision.configs, **handed_back(topic.configs, topic.mirror, request.reset)}, mirror)
        followed = follows_log_start(topic.mirror)
        topic = replace(topic, configs=in_effect(topic.configs, topic.mirror))
        changed = settings.of_topic(topic.name, topic.configs, after)
        if follows_log_start(mirror) and not followed:
            return changed + await self._counting.following_source(topic, mirror, after)
        return changed + await self._counting.under_configs(topic, after)

    async def delete_records(self, request: pb.PreviewLossRequest.Offsets) -> list[Loss]:
        if (named := self._catalogue.topic(request.topic)) is not None:
            check(refuse_registry_trim(named))
        deletion = pb.DeleteTopicRequest(name=request.topic)
        topic = self._catalogue.topics[_accepted(decisions.delete_topic(self._catalogue, deletion)).name]
        if (highest := max(request.by_partition, default=0)) >= len(topic.partitions):
            raise Refused(make_error(pb.UNKNOWN_PARTITION, f"topic {topic.name!r} has no partition {highest}"))
        queries = {number: LossQuery(before_offset=offset) for number, offset in sorted(request.by_partition.items())}
        rows = guarded_if_any(topic, await self._partitions.ask(topic, queries))
        return _naming(rows, [Loss.RECORDS], topic.name)

    async def delete_queue(self, request: pb.DeleteQueueRequest) -> list[Loss]:
        _accepted(queues.delete_queue(self._catalogue, request))
        queue = self._catalogue.queues[request.name]
        check(refuse_share_deletion(queue))
        topic = self._catalogue.topics[queue.topic]
        if queue.owns_topic:
            rows = await self._counting.whole_topic(topic)
        else:
            rows = await self._counting.routes_to([queue.name])
            rows += await self._partitions.ask_all(topic, LossQuery(queue_id=queue.queue_id))
            rows = _naming(rows, [Loss.UNKNOWN])  # its partitions hold nothing but its messages
        rows = [row for row in rows if (row.kind, row.owner, row.name) != (Loss.DEFINITION, Loss.QUEUE, queue.name)]
        return _naming(rows, JOB_KINDS, queue.group or queue.name)

    async def alter_queue(self, request: pb.AlterQueueRequest) -> list[Loss]:
        change = _accepted(queues.alter_queue(self._catalogue, request, self._place))
        altered = change.put[0]
        current = self._catalogue.queues[altered.name]
        rows = settings.of_work_queue(current, altered)
        declared = self._catalogue.amqp.replicated.get(altered.name)
        edited = EditedVhost(self._catalogue, Edit(vhost=declared.vhost if declared else DEFAULT_VHOST))
        target = dead_letter_target(altered, declared, edited)
        if current.policy.dead_letters and not altered.policy.dead_letters and target is None:
            row = of_queue(current, Loss.DEAD_LETTER_ROUTE, 1)
            row.reason = f" to queue {current.policy.dead_letters!r}, so that its dead letters are dropped"
            row.is_named = True
            rows.append(row)
        return rows + await self._counting.under_limits(altered, target)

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
            rows = await self._counting.whole_topic(self._catalogue.topics[queue.stored_as])
            rows = [row for row in rows if (row.kind, row.name) != (Loss.DEFINITION, queue.stored_as)]
            return _naming(rows, [Loss.RECORDS])
        if queue.stored_as:
            return await self.delete_queue(pb.DeleteQueueRequest(name=queue.stored_as))
        rows = _naming([await self._counting.transient_messages(queue)], [Loss.JOBS, Loss.UNKNOWN])
        return rows + await self._counting.with_edit(Edit(vhost=vhost, removed_queues=[name]))

    async def delete_exchange(self, vhost: str, name: str) -> list[Loss]:
        self._decide(AmqpRequest(delete_exchange=pb.AmqpExchange(vhost=vhost, name=name)))
        return await self._counting.with_edit(Edit(vhost=vhost, removed_exchanges=[name]))

    async def unbind(self, binding: Binding) -> list[Loss]:
        self._decide(AmqpRequest(unbind=pb.AmqpBinding(**binding._asdict())))
        return await self._counting.with_edit(Edit(vhost=binding.vhost, removed_bindings=[binding]))

    async def delete_vhost(self, vhost: str) -> list[Loss]:
        change = self._decide(AmqpRequest(delete_vhost=vhost))
        topology = self._catalogue.amqp
        rows = [Loss(kind=Loss.DEFINITION, owner=Loss.POLICY, name=one, count=1) for one in topology.policies_of(vhost)]
        for exchange in change.remove.exchanges:
            bindings = len(topology.exchanges[vhost, exchange.name].bindings.all)
            rows.append(routes.of_exchange(vhost, exchange.name, Loss.BINDINGS, bindings))
            if exchange.name not in PREDECLARED:
                rows.append(routes.of_exchange(vhost, exchange.name, Loss.DEFINITION))
        delayed = await self._counting.delayed_messages(vhost, [exchange.name for exchange in change.remove.exchanges])
        return _naming(rows, [Loss.DEFINITION, Loss.BINDINGS]) + delayed

    async def change_policy(self, vhost: str, request: AmqpRequest) -> list[Loss]:
        return await self._policies.of(vhost, self._decide(request), is_edit=request.HasField("replaces"))

    async def set_policies(self, vhost: str, wanted: Sequence[pb.AmqpPolicy]) -> list[Loss]:
        change = ChangeAmqp()
        policies.set_policies(self._catalogue, vhost, wanted, change)
        return await self._policies.of(vhost, change, is_edit=False)

    def _decide(self, request: AmqpRequest) -> ChangeAmqp:
        return decide(self._catalogue, request, self._place) or ChangeAmqp()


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
