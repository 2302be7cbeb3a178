"""The AMQP topology for gRPC clients. Each change runs in an `AmqpSession`, as it would on the AMQP port."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from quorumlog.common.amqp.bindings import Binding
from quorumlog.node.amqp.errors import AmqpError, ReplyCode, from_error, refused, refusing_invalid
from quorumlog.node.amqp.message import BODY_BYTES_MAX, AmqpMessage
from quorumlog.node.amqp.routing import find_definition
from quorumlog.node.api.amqp.access import AmqpAccess, visible_topology
from quorumlog.node.api.amqp.session import AmqpSession
from quorumlog.node.api.client_api import ClientApi, Reply
from quorumlog.node.api.context import RequestContext
from quorumlog.node.broker.amqp.cluster import Cluster
from quorumlog.node.broker.consuming.locator import TIMEOUT_SECONDS
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST, Topology
from quorumlog.node.util.tasks import Callback, uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import check_table, decode_properties, decode_table, sorted_table
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import AmqpRequest

TABLE_BYTES_MAX: Final = 128 << 10
"""What fits a frame on the AMQP port."""
_HINT: Final = "see what exists with quorumlog amqp vhosts, exchanges, queues, bindings or policies"

_Operation = Callable[[AmqpSession, Cluster], Awaitable[pb.AmqpResult]]


class AmqpAdminApi:
    """What operators do through gRPC. It follows the rules of `ClientApi`."""

    def __init__(self, api: ClientApi) -> None:
        self._api = api

    def describe(
        self, context: RequestContext, request: pb.DescribeAmqpRequest, reply: Reply[pb.DescribeAmqpResponse]
    ) -> None:
        """All virtual hosts, exchanges, queues and bindings."""

        async def describe() -> pb.DescribeAmqpResponse:
            await broker.context.metadata.current()
            topology = visible_topology(self._api.access, context, broker.catalogue.amqp.describe())
            return pb.DescribeAmqpResponse(topology=topology)

        with self._api.serving(context, "describe_amqp") as broker:
            broker.context.tasks.answer(pb.DescribeAmqpResponse, describe(), reply)

    def change_virtual_host(
        self, context: RequestContext, request: pb.ChangeVirtualHostRequest, reply: Reply[pb.ChangeVirtualHostResponse]
    ) -> None:
        """Create or delete a virtual host."""

        async def change(cluster: Cluster) -> pb.ChangeVirtualHostResponse:
            name = request.name
            metadata = request.metadata if request.HasField("metadata") else None
            kind = request.default_queue_type
            created = AmqpRequest(create_vhost=name, default_queue_type=kind, vhost_metadata=metadata)
            try:
                await cluster.change(AmqpRequest(delete_vhost=name) if request.delete else created)
            except AmqpError as failure:
                return pb.ChangeVirtualHostResponse(error=failure_of(failure).error)
            return pb.ChangeVirtualHostResponse()

        with self._api.serving(context, "change_virtual_host") as broker:
            broker.parts.amqp.cluster.answer(pb.ChangeVirtualHostResponse, change(broker.parts.amqp.cluster), reply)

    def change_topology(
        self, context: RequestContext, request: pb.ChangeAmqpTopologyRequest, reply: Reply[pb.AmqpResult]
    ) -> None:
        """Declare, delete, bind or purge, or change a policy."""
        self._run(context, request.vhost or DEFAULT_VHOST, partial(_change, request), reply)

    def publish(self, context: RequestContext, request: pb.PublishAmqpRequest, reply: Reply[pb.AmqpResult]) -> None:
        """Publish one message to an exchange."""
        self._run(context, request.vhost or DEFAULT_VHOST, partial(_publish, request), reply)

    def _run(self, context: RequestContext, vhost: str, operation: _Operation, reply: Reply[pb.AmqpResult]) -> None:
        async def in_session(cluster: Cluster) -> pb.AmqpResult:
            session = AmqpSession(self._api, context, _name(vhost))
            try:
                await cluster.metadata.current(TIMEOUT_SECONDS)
                if vhost not in cluster.catalogue.amqp.vhosts:
                    AmqpAccess(self._api, context, vhost, cluster.routes).check_vhost(ReplyCode.ACCESS_REFUSED)
                    raise AmqpError(ReplyCode.NOT_FOUND, f"vhost {vhost!r} not found")
                return await operation(session, cluster)
            finally:
                await session.close()

        async def run(cluster: Cluster) -> pb.AmqpResult:
            try:
                return await in_session(cluster)
            except AmqpError as failure:
                return failure_of(failure)

        with self._api.serving(context, "amqp_connect") as broker:
            broker.parts.amqp.cluster.answer(pb.AmqpResult, run(broker.parts.amqp.cluster), reply)


def failure_of(failure: AmqpError) -> pb.AmqpResult:
    """An AMQP refusal as gRPC clients get it."""
    if failure.cause is not None or failure.closes_connection:
        timed_out = make_error(pb.NO_LEADER, failure.message, outcome=pb.OUTCOME_UNKNOWN)
        return pb.AmqpResult(error=failure.cause or timed_out)
    error = make_error(pb.INVALID_REQUEST, failure.message, hint=_HINT)
    error.amqp_reply_code = failure.code
    return pb.AmqpResult(error=error)


async def _change(request: pb.ChangeAmqpTopologyRequest, session: AmqpSession, cluster: Cluster) -> pb.AmqpResult:
    catalogue = cluster.catalogue
    vhost = session.vhost
    match operation := request.WhichOneof("operation"):
        case "declare_exchange":
            given = request.declare_exchange
            exchange = pb.AmqpExchange(name=_name(given.name), type=given.type, durable=given.durable)
            exchange.auto_delete = given.auto_delete
            exchange.internal = given.internal
            existed = (vhost, given.name) in catalogue.amqp.exchanges
            await session.declare_exchange(exchange, checked_table(given.arguments), passive=False)
        case "delete_exchange":
            existed = (vhost, request.delete_exchange) in catalogue.amqp.exchanges
            await session.delete_exchange(_name(request.delete_exchange), if_unused=request.if_unused)
        case "declare_queue":
            if not (queue := request.declare_queue).name:
                raise refused("the queue has no name: give one")
            wanted = pb.AmqpQueue(name=_name(queue.name), durable=queue.durable, auto_delete=queue.auto_delete)
            existed = find_definition(catalogue, vhost, queue.name) is not None
            await session.declare_queue(wanted, checked_table(queue.arguments), exclusive=False)
        case "delete_queue":
            existed = find_definition(catalogue, vhost, name := _name(request.delete_queue)) is not None
            await session.delete_queue(name, if_unused=request.if_unused, if_empty=request.if_empty)
        case "purge_queue":
            return pb.AmqpResult(existed=True, purged=await session.purge_queue(_name(request.purge_queue)))
        case "bind" | "unbind":
            binding = binding_meant(catalogue.amqp, vhost, getattr(request, operation))
            existed = catalogue.amqp.has(binding)
            await session.change_binding(pb.AmqpBinding(**binding._asdict()), bound=operation == "bind")
        case "set_policy":
            policy = request.set_policy
            policy.definition = checked_table(policy.definition)
            policy.apply_to = policy.apply_to or "all"
            existed = policy.name in catalogue.amqp.policies_of(vhost)
            replaces = request.replaces if request.HasField("replaces") else None
            if replaces is not None:
                replaces.definition = checked_table(replaces.definition)
            await session.set_policy(policy, replaces)
        case "delete_policy":
            existed = request.delete_policy in catalogue.amqp.policies_of(vhost)
            await session.delete_policy(_name(request.delete_policy))
        case _:
            raise refused("the request has no operation: set one")
    return pb.AmqpResult(existed=existed)


async def _publish(request: pb.PublishAmqpRequest, session: AmqpSession, cluster: Cluster) -> pb.AmqpResult:
    encoded = request.properties or bytes(2)
    body = request.body
    began = cluster.metadata.synced_at
    if len(body) > BODY_BYTES_MAX or len(encoded) > TABLE_BYTES_MAX:
        raise refused(f"a body has at most {BODY_BYTES_MAX} bytes, and its properties {TABLE_BYTES_MAX}")
    with refusing_invalid():
        properties = decode_properties(encoded)
    message = AmqpMessage(_short(request.exchange.encode()), _short(request.routing_key), encoded, properties, body)
    message.accept_from(session.sender_of(message), keys := message.routing_keys())
    while (targets := session.route(message, keys, began)) is None:
        await session.sync(began)
    permit = session.publish_permit(message, keys, targets)
    publish = partial(session.publish, targets, message.to_record(), 0, permit)
    if targets and (error := await uninterrupted(Callback[pb.Error | None](publish))):
        error.retriable = False  # other targets may have it
        raise from_error(error)
    return pb.AmqpResult(routed=bool(targets))


def binding_meant(topology: Topology, vhost: str, given: pb.AmqpBinding) -> Binding:
    """An existing binding is found by the values of its arguments: AMQP clients encode numbers in several ways."""
    ends = vhost, _name(given.source), _name(given.destination), given.to_exchange
    wanted = Binding(*ends, _short(given.routing_key), checked_table(given.arguments))
    if not wanted.arguments or topology.has(wanted) or (source := topology.exchanges.get(ends[:2])) is None:
        return wanted
    values = repr(decode_table(wanted.arguments))  # which tells 1 from True
    similar = (one for one in source.bindings.all if one[:-1] == wanted[:-1])
    return next((one for one in similar if repr(decode_table(one.arguments)) == values), wanted)


def _short(data: bytes) -> bytes:
    if len(data) > 255:
        raise refused(f"a name or routing key has {len(data)} bytes: AMQP allows 255")
    return data


def _name(name: str) -> str:
    return _short(name.encode()).decode()


def checked_table(data: bytes) -> bytes:
    """A client's field table, sorted as it is stored. Raises AmqpError."""
    if len(data) > TABLE_BYTES_MAX:
        raise refused(f"the arguments have {len(data)} bytes: at most {TABLE_BYTES_MAX} are allowed")
    with refusing_invalid():
        check_table(data)
    return sorted_table(data)
