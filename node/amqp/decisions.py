"""Decisions of the leader of `__cluster` about the AMQP topology."""

from typing import Final

from quorumlog.common.amqp.arguments import (
    DELAYED,
    DELAYED_PREFIX,
    check_binding,
    check_exchange_arguments,
)
from quorumlog.common.amqp.bindings import Binding
from quorumlog.common.amqp.declared import queue_type
from quorumlog.node.amqp import policies, streams
from quorumlog.node.amqp.arguments import policy_of
from quorumlog.node.amqp.equivalence import check_same_exchange, is_same_exchange
from quorumlog.node.amqp.errors import AmqpError, ReplyCode, from_error, not_found, refused, refusing_invalid
from quorumlog.node.amqp.routing import find_definition
from quorumlog.node.amqp.vhosts import create_vhost
from quorumlog.node.metadata import queues
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST, TOPICS_EXCHANGE, Topology
from quorumlog.node.metadata.configs import MESSAGE_BYTES_MAX
from quorumlog.node.metadata.mqtt_topics import refuse_share_deletion
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.teams import Use, refuse_team_growth
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table, encode_table
from quorumlog.proto.internal_pb2 import AmqpRequest, ChangeAmqp, ChangeQueues
from quorumlog.proto.names import stored_name
from quorumlog.proto.quotas import QUEUES

TOPOLOGY_BYTES_MAX: Final = 64 << 20
"""Bounds each node's memory, and the time to route one message."""


def _change_for(catalogue: CatalogueState, request: AmqpRequest, place: queues.PlaceTopic) -> ChangeAmqp:
    topology = catalogue.amqp
    change = ChangeAmqp()
    match request.WhichOneof("operation"):
        case "create_vhost":
            create_vhost(topology, request, change)
        case "delete_vhost" if request.delete_vhost in topology.vhosts:
            _delete_vhost(catalogue, request.delete_vhost, change)
        case "set_policy":
            _check_vhost(topology, request.set_policy.vhost)
            if request.HasField("replaces"):
                policies.replace_policy(catalogue, request.replaces, request.set_policy, change)
            else:
                policies.set_policy(catalogue, request.set_policy, change)
        case "delete_policy":
            policies.delete_policy(catalogue, request.delete_policy, change)
        case "declare_exchange":
            _declare_exchange(catalogue, request.declare_exchange, place, change)
        case "delete_exchange":
            _delete_exchange(catalogue, request, change)
        case "declare_queue":
            _declare_queue(catalogue, request.declare_queue, place, change)
        case "delete_queues":
            for queue in request.delete_queues.queues:
                _delete_queue(catalogue, queue, change)
        case "mark_consumed" if _exists(catalogue, request.mark_consumed):
            change.put.queues.append(topology.queues[request.mark_consumed.vhost, request.mark_consumed.name])
            change.put.queues[0].had_consumer = True
        case "bind" if not is_declared(topology, request):
            _check_binding(catalogue, request.bind)
            change.put.bindings.append(request.bind)
        case "unbind":
            _check_bindable(request.unbind)
            if topology.has(Binding.of(request.unbind)):
                change.remove.bindings.append(request.unbind)
    return change


def decide(catalogue: CatalogueState, request: AmqpRequest, place: queues.PlaceTopic) -> ChangeAmqp | None:
    """The command for a request; None if there is nothing to do. Raises AmqpError."""
    change = _change_for(catalogue, request, place)
    if not change.ByteSize():
        return None
    if request.HasField("set_policy"):  # its queues and exchanges are not new
        _check_limits(catalogue, pb.AmqpTopology())
    elif change.HasField("put") and request.WhichOneof("operation") not in ("mark_consumed", "delete_policy"):
        _check_limits(catalogue, change.put)
    change.version = catalogue.amqp.version
    return change


def _check_limits(catalogue: CatalogueState, added: pb.AmqpTopology) -> None:
    counts = {"queues": len(added.queues), "exchanges": len(added.exchanges), "bindings": len(added.bindings)}
    transient = [Use(QUEUES, 1, queue.name, queue.vhost, queue.maker) for queue in added.queues if queue.node_id]
    if (error := catalogue.refuse_growth(**counts) or refuse_team_growth(catalogue, *transient)) is not None:
        raise from_error(error, ReplyCode.PRECONDITION_FAILED)
    if catalogue.amqp.size_bytes >= TOPOLOGY_BYTES_MAX:
        raise refused("the cluster has too many exchanges, queues and bindings: delete some first")


def is_declared(topology: Topology, request: AmqpRequest) -> bool:
    """Whether the request repeats an exchange or a binding, which any node can answer."""
    if request.HasField("declare_exchange"):
        wanted = request.declare_exchange
        current = topology.exchanges.get((wanted.vhost, wanted.name))
        return bool(wanted.name) and current is not None and is_same_exchange(wanted, current.definition)
    binding = Binding.of(request.bind)
    return request.HasField("bind") and topology.has(binding) and topology.maker_of(binding) == request.bind.maker


def _delete_vhost(catalogue: CatalogueState, vhost: str, change: ChangeAmqp) -> None:
    topology = catalogue.amqp
    if vhost == DEFAULT_VHOST:
        raise refused("the default virtual host cannot be deleted")
    if names := [name for host, name in topology.queues if host == vhost and not name.startswith(DELAYED_PREFIX)]:
        raise refused(f"virtual host {vhost!r} still has queues, such as {names[0]!r}: delete them first")
    change.remove.vhosts.append(vhost)
    change.remove.exchanges.extend(one.definition for key, one in topology.exchanges.items() if key[0] == vhost)
    for holder in topology.delay_queues.values():
        if holder.vhost == vhost:
            _delete_stored(catalogue, holder, change)


def _declare_exchange(
    catalogue: CatalogueState, wanted: pb.AmqpExchange, place: queues.PlaceTopic, change: ChangeAmqp
) -> None:
    topology = catalogue.amqp
    key = (wanted.vhost, wanted.name)
    _check_vhost(topology, wanted.vhost)
    with refusing_invalid():
        check_exchange_arguments(wanted.type, decode_table(wanted.arguments))
    if wanted.name and (current := topology.exchanges.get(key)):
        check_same_exchange(wanted, current.definition)
        return
    _check_not_reserved(wanted.name)
    change.put.exchanges.append(policies.exchange_under(topology.policies_of(wanted.vhost).values(), wanted))
    if wanted.type == DELAYED and key not in topology.delay_queues:
        # A timer appends each message when it is due. It expires at once, and the dead-letter mover routes it.
        name = DELAYED_PREFIX + wanted.name
        arguments = encode_table({"x-message-ttl": 0})
        _add_queue(
            catalogue, pb.AmqpQueue(vhost=wanted.vhost, name=name, durable=True, arguments=arguments), place, change
        )


def _delete_exchange(catalogue: CatalogueState, request: AmqpRequest, change: ChangeAmqp) -> None:
    topology = catalogue.amqp
    vhost = request.delete_exchange.vhost
    name = request.delete_exchange.name
    _check_not_reserved(name)
    if current := topology.exchanges.get((vhost, name)):
        if request.if_unused and current.bindings.all:
            raise refused(f"exchange {name!r} in vhost {vhost!r} in use")
        change.remove.exchanges.append(current.definition)
        if (holder := topology.delay_queues.get((vhost, name))) is not None:
            _delete_stored(catalogue, holder, change)


def _check_not_reserved(name: str) -> None:
    if name in ("", TOPICS_EXCHANGE) or name.startswith("amq."):
        message = f"exchange name {name!r} is reserved, like all of '', 'amq.*' and {TOPICS_EXCHANGE!r}"
        raise AmqpError(ReplyCode.ACCESS_REFUSED, message)


def _declare_queue(
    catalogue: CatalogueState, wanted: pb.AmqpQueue, place: queues.PlaceTopic, change: ChangeAmqp
) -> None:
    """The caller compares an existing queue with what it wanted."""
    _check_vhost(catalogue.amqp, wanted.vhost)
    if find_definition(catalogue, wanted.vhost, wanted.name) is None:
        add = streams.create if wanted.stream else _add_queue
        add(catalogue, policies.queue_under(catalogue.amqp.policies_of(wanted.vhost).values(), wanted), place, change)


def _add_queue(catalogue: CatalogueState, wanted: pb.AmqpQueue, place: queues.PlaceTopic, change: ChangeAmqp) -> None:
    change.put.queues.append(wanted)
    if not wanted.node_id:
        name = stored_name(wanted.vhost, wanted.name)
        configs = {"max.message.bytes": str(MESSAGE_BYTES_MAX)}
        request = pb.CreateQueueRequest(name=name, policy=policy_of(wanted), partitions=1, configs=configs)
        if queue_type(wanted) == "quorum" and not request.policy.max_priority:
            request.policy.max_priority = 1
            request.policy.quorum_priorities = True
        change.queues.CopyFrom(_accepted(queues.create_queue(catalogue, request, place, wanted)))
        change.put.queues[0].stored_as = name
        change.put.queues[0].queue_id = change.queues.put[0].queue_id


def _delete_queue(catalogue: CatalogueState, queue: pb.AmqpQueue, change: ChangeAmqp) -> None:
    if not (_exists(catalogue, queue) or catalogue.amqp.is_unused_delay_queue(queue)):
        return
    if queue.stream:
        streams.delete(catalogue, queue, change)
    elif queue.stored_as:
        _delete_stored(catalogue, queue, change)
    else:
        change.remove.queues.add(vhost=queue.vhost, name=queue.name)


def _delete_stored(catalogue: CatalogueState, queue: pb.AmqpQueue, change: ChangeAmqp) -> None:
    stored = catalogue.queues.get(queue.stored_as)
    if stored is not None and (refusal := refuse_share_deletion(stored)) is not None:
        raise refused(f"{refusal.message}: {refusal.hint}")
    change.queues.MergeFrom(_accepted(queues.delete_queue(catalogue, pb.DeleteQueueRequest(name=queue.stored_as))))


def _accepted(decision: queues.Decision) -> ChangeQueues:
    if isinstance(decision, pb.Error):
        raise from_error(decision, ReplyCode.INTERNAL_ERROR if decision.retriable else ReplyCode.PRECONDITION_FAILED)
    return decision


def _exists(catalogue: CatalogueState, queue: pb.AmqpQueue) -> bool:
    current = find_definition(catalogue, queue.vhost, queue.name)
    return current is not None and current.queue_id == queue.queue_id


def _check_bindable(binding: pb.AmqpBinding) -> None:
    if not binding.source or (binding.to_exchange and not binding.destination):
        raise AmqpError(ReplyCode.ACCESS_REFUSED, "operation not permitted on the default exchange")
    if binding.source == TOPICS_EXCHANGE:
        hint = "attach a queue to the topic instead: quorumlog queue create NAME --topic TOPIC"
        raise AmqpError(ReplyCode.ACCESS_REFUSED, f"{TOPICS_EXCHANGE} takes no bindings; {hint}")


def _check_binding(catalogue: CatalogueState, binding: pb.AmqpBinding) -> None:
    _check_bindable(binding)
    vhost = binding.vhost
    exchanges = catalogue.amqp.exchanges
    if (source := exchanges.get((vhost, binding.source))) is None:
        raise not_found("exchange", vhost, binding.source)
    if binding.to_exchange and (vhost, binding.destination) not in exchanges:
        raise not_found("exchange", vhost, binding.destination)
    if not binding.to_exchange and find_definition(catalogue, vhost, binding.destination) is None:
        raise not_found("queue", vhost, binding.destination)
    with refusing_invalid():
        check_binding(source.bindings.kind, binding.routing_key, decode_table(binding.arguments))


def _check_vhost(topology: Topology, vhost: str) -> None:
    if vhost not in topology.vhosts:
        raise AmqpError(ReplyCode.CONNECTION_FORCED, f"vhost {vhost!r} was deleted")
