"""PreviewLoss: who may ask what a call would destroy, and which names they learn."""

from collections.abc import Awaitable, Callable
from typing import Final

from quorumlog.common.acls import WILDCARD, amqp_resource
from quorumlog.node.amqp.errors import AmqpError, ReplyCode, refused
from quorumlog.node.amqp.policies import check_policy
from quorumlog.node.api.amqp.access import AmqpAccess
from quorumlog.node.api.amqp.admin import binding_meant, checked_table, failure_of
from quorumlog.node.api.authorization import Step
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.losses.rows import Loss, added_up
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST
from quorumlog.node.util.tasks import Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import AmqpRequest

_SEEING: Final = {
    Loss.TOPIC: "metadata",
    Loss.QUEUE: "list_queues",
    Loss.GROUP: "list_groups",
    Loss.ARCHIVE: "list_groups",
    Loss.EXCHANGE: "describe_exchange",
}
"""By owner: the operation that shows its name. Only an administrator's preview has policies."""


def preview_loss(
    api: ClientApi,
    context: RequestContext,
    request: pb.PreviewLossRequest,
    reply: Callable[[pb.PreviewLossResponse], None],
) -> None:
    """Whoever may make a call learns how much it would destroy, and the names of what they may describe."""

    async def preview(broker: Broker) -> pb.PreviewLossResponse:
        try:
            rows = await _start(api, context, broker, request)
        except AmqpError as failure:
            raise Refused(failure_of(failure).error) from None
        for row in rows:
            if row.owner in _SEEING and not api.access.allows(context, _SEEING[row.owner], row.name):
                _hide_owner(row)
            elif row.owner == Loss.QUEUE and (declared := broker.catalogue.amqp.replicated.get(row.name)):
                row.name = amqp_resource(declared.vhost, declared.name)  # users do not know its stored name
            if row.topic and not api.access.allows(context, "metadata", row.topic):
                row.topic = ""
        return pb.PreviewLossResponse(losses=added_up(rows))

    api.when_current(context, "preview_loss", pb.PreviewLossResponse, preview, reply)


def _hide_owner(row: Loss) -> None:
    """Its settings go with its name, and so does a reason that may quote them."""
    row.name = ""
    row.ClearField("before")
    row.ClearField("after")
    if row.kind not in (Loss.UNKNOWN, Loss.GUARDED):
        row.reason = ""


def _start(
    api: ClientApi, context: RequestContext, broker: Broker, request: pb.PreviewLossRequest
) -> Awaitable[list[Loss]]:
    access = api.access
    losses = broker.parts.losses

    def require(*steps: Step) -> None:
        access.check_for_preview(context, steps)

    match request.WhichOneof("call"):
        case "delete_topic":
            require(("delete_topic", request.delete_topic.name))
            return losses.delete_topic(request.delete_topic)
        case "alter_topic":
            topic = broker.catalogue.topic(request.alter_topic.name)
            by_mirror = topic is not None and topic.mirrored and access.allows(context, "change_mirror")
            require(("change_mirror", WILDCARD) if by_mirror else ("alter_topic", request.alter_topic.name))
            return losses.alter_topic(request.alter_topic)
        case "delete_records":
            require(("delete_records", request.delete_records.topic))
            return losses.delete_records(request.delete_records)
        case "delete_queue":
            require(("delete_queue", request.delete_queue.name))
            return losses.delete_queue(request.delete_queue)
        case "alter_queue":
            operation = "alter_queue_tags" if request.alter_queue.fields == ["tags"] else "alter_queue"
            require((operation, request.alter_queue.name))
            return losses.alter_queue(request.alter_queue)
        case "purge_queue":
            require(*access.queue_steps(context, "purge_queue", request.purge_queue.queue))
            return losses.purge_queue(request.purge_queue)
        case "delete_group":
            require(("delete_group", request.delete_group.group))
            return losses.groups.of_deletion(request.delete_group)
        case "reset_group":  # it shows no more than the group's lag does
            require(("describe_group", request.reset_group.group), ("metadata", request.reset_group.topic))
            return losses.groups.of_reset(request.reset_group)
        case "delete_vhost":
            require(("change_virtual_host", WILDCARD))
            return losses.delete_vhost(request.delete_vhost)
        case "change_amqp":
            return _start_amqp(api, context, broker, request.change_amqp)
        case "set_policies" if request.set_policies.policies:
            policies = request.set_policies.policies
            vhost = policies[0].vhost or DEFAULT_VHOST
            amqp = _access_to(api, context, broker, vhost)
            for policy in policies:
                _check_policy(api, context, amqp, vhost, policy)
            return losses.set_policies(vhost, policies)
    raise Refused(make_error(pb.INVALID_REQUEST, "the request names no call", hint="set one field of `call`"))


def _start_amqp(
    api: ClientApi, context: RequestContext, broker: Broker, request: pb.ChangeAmqpTopologyRequest
) -> Awaitable[list[Loss]]:
    vhost = request.vhost or DEFAULT_VHOST
    losses = broker.parts.losses
    amqp = _access_to(api, context, broker, vhost)
    match request.WhichOneof("operation"):
        case "delete_exchange":
            api.access.check_for_preview(context, amqp.exchange_steps("delete_exchange", request.delete_exchange))
            return losses.delete_exchange(vhost, request.delete_exchange)
        case "delete_queue":
            api.access.check_for_preview(context, amqp.queue_steps("delete_queue", request.delete_queue))
            return losses.delete_amqp_queue(vhost, request.delete_queue)
        case "unbind":
            binding = binding_meant(broker.catalogue.amqp, vhost, request.unbind)
            steps = amqp.destination_steps(request.unbind)
            # As in the call, a subscriber that has lost the source can clean up.
            permissions = broker.parts.amqp.cluster.routes.permissions
            if not broker.catalogue.amqp.has(binding) or permissions.binding_is_active(binding):
                steps += amqp.exchange_steps("bind_source", binding.source)
            api.access.check_for_preview(context, steps)
            return losses.unbind(binding)
        case "set_policy":
            _check_policy(api, context, amqp, vhost, request.set_policy)
            edited = broker.catalogue.amqp.policies_of(vhost).get(request.replaces.name)
            return losses.change_policy(vhost, AmqpRequest(set_policy=request.set_policy, replaces=edited))
        case "delete_policy":
            api.access.check_for_preview(context, amqp.policy_steps({}))
            policy = pb.AmqpPolicy(vhost=vhost, name=request.delete_policy)
            return losses.change_policy(vhost, AmqpRequest(delete_policy=policy))
    raise refused("only deleting an exchange, a queue or a binding, and changing a policy, have a preview")


def _access_to(api: ClientApi, context: RequestContext, broker: Broker, vhost: str) -> AmqpAccess:
    """Raises AmqpError unless the virtual host exists, and the caller may use it."""
    amqp = AmqpAccess(api, context, vhost, broker.parts.amqp.cluster.routes)
    amqp.check_vhost(ReplyCode.ACCESS_REFUSED)
    if vhost not in broker.catalogue.amqp.vhosts:
        raise AmqpError(ReplyCode.NOT_FOUND, f"vhost {vhost[:255]!r} not found")
    return amqp


def _check_policy(api: ClientApi, context: RequestContext, amqp: AmqpAccess, vhost: str, policy: pb.AmqpPolicy) -> None:
    """Complete a policy as the call would, and check it and the permission to set it."""
    policy.vhost = vhost
    policy.definition = checked_table(policy.definition)
    policy.apply_to = policy.apply_to or "all"
    check_policy(policy)
    api.access.check_for_preview(context, amqp.policy_steps(decode_table(policy.definition)))
