"""AMQP connections and channels, and the consumers of queues."""

from quorumlog.aio.activity.admin import ask_activity
from quorumlog.aio.activity.merging import merge_consumers
from quorumlog.aio.activity.types import ChannelInfo, ConnectionInfo, ConsumerInfo
from quorumlog.common.addresses import host_of, port_of
from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Json
from quorumlog.console.rabbitmq.call import ManagementCall, deleted, first, node_name
from quorumlog.proto import activity_pb2 as ap


async def list_connections(call: ManagementCall, vhost: str | None = None) -> list[Json]:
    """All connections, or those of a virtual host."""
    return [_connection(call, one) for one in await _connections(call, vhost)]


async def get_connection(call: ManagementCall, name: str) -> Json:
    """One connection."""
    return _connection(call, await _find(call, name))


async def close_connection(call: ManagementCall, name: str) -> None:
    """Close a connection, with the reason in X-Reason."""
    deleted(await _close(call, await _find(call, name)))


async def list_of_user(call: ManagementCall, user: str) -> list[Json]:
    """The connections of one user."""
    return [_connection(call, one) for one in await _of_user(call, user)]


async def close_of_user(call: ManagementCall, user: str) -> None:
    """Close all connections of one user."""
    for connection in await _of_user(call, user):
        await _close(call, connection)


async def _of_user(call: ManagementCall, user: str) -> list[ConnectionInfo]:
    if user != call.user:
        # This needs the same permission as seeing the connections, so a caller without it is not told "none".
        await call.ask_own_node(ap.ActivityRequest(resources=True))
    return [one for one in await _connections(call) if one.user == user]


async def _close(call: ManagementCall, connection: ConnectionInfo) -> bool:
    reason = call.request.headers.get("x-reason") or "Closed via management plugin"  # clients compare RabbitMQ's text
    return await call.client.activity.close_connection(connection.id, reason, timeout=TIMEOUT)


async def list_channels(call: ManagementCall, vhost: str | None = None) -> list[Json]:
    """All channels, or those of a virtual host."""
    return [_channel(call, one, channel) for one in await _connections(call, vhost) for channel in one.channels]


async def channels_of(call: ManagementCall, name: str) -> list[Json]:
    """The channels of a connection."""
    found = await _find(call, name)
    return [_channel(call, found, channel) for channel in found.channels]


async def get_channel(call: ManagementCall, name: str) -> Json:
    """One channel."""
    return first(one for one in await list_channels(call) if one["name"] == name)


async def list_consumers(call: ManagementCall, vhost: str | None = None) -> list[Json]:
    """All consumers, or those of a virtual host."""
    if vhost is not None:
        await call.topology(vhost)
    return await consumer_rows(call, vhost, None)


async def consumer_rows(call: ManagementCall, vhost: str | None, queue: str | None) -> list[Json]:
    """A gRPC worker appears on channel 0."""
    request = ap.ActivityRequest(consumers=True, vhost=vhost, queue=queue, jobs=0)
    consumers = merge_consumers(await ask_activity(call.account.cluster, request, TIMEOUT))
    return [_consumer(call, one) for one in consumers if one.queue and one.tag]


async def _connections(call: ManagementCall, vhost: str | None = None) -> list[ConnectionInfo]:
    if vhost is not None:
        await call.topology(vhost)
    found = await call.client.activity.connections(timeout=TIMEOUT)
    return [one for one in found if one.protocol == "amqp" and vhost in (None, one.vhost)]


async def _find(call: ManagementCall, name: str) -> ConnectionInfo:
    return first(one for one in await _connections(call) if _ends(call, one)["name"] == name)


def _node_address(call: ManagementCall, one: ConnectionInfo | ConsumerInfo) -> str:
    """With the advertised host: all nodes may listen on 0.0.0.0."""
    node = call.account.cluster.cache.nodes.get(one.node)
    return f"{node.address.rpartition(':')[0] if node else ''}:{one.node_port}"


def _ends(call: ManagementCall, one: ConnectionInfo | ConsumerInfo) -> Json:
    return {
        "name": f"{one.address} -> {_node_address(call, one)}",
        "peer_host": host_of(one.address),
        "peer_port": port_of(one.address),
    }


def _connection(call: ManagementCall, one: ConnectionInfo) -> Json:
    return {
        **_ends(call, one),
        "host": host_of(_node_address(call, one)),
        "port": one.node_port,
        "node": node_name(one.node),
        "vhost": one.vhost,
        "user": one.user,
        "user_provided_name": one.properties.get("connection_name"),
        "client_properties": one.properties,
        "protocol": "AMQP 0-9-1",
        "type": "network",
        "ssl": one.tls,
        "state": "blocked" if one.blocked else "running",
        "connected_at": one.connected_ms,
        "channels": len(one.channels),
        "channel_max": one.channel_max,
        "frame_max": one.frame_max,
        "timeout": one.heartbeat_seconds,
        "recv_oct": one.received_bytes,
        "send_oct": one.sent_bytes,
    }


def _channel(call: ManagementCall, connection: ConnectionInfo, channel: ChannelInfo) -> Json:
    ends = _ends(call, connection)
    return {
        "name": f"{ends['name']} ({channel.number})",
        "number": channel.number,
        "connection_details": ends,
        "node": node_name(connection.node),
        "vhost": connection.vhost,
        "user": connection.user,
        "state": "flow" if connection.blocked else "running",
        "confirm": channel.confirming,
        "transactional": channel.transactional,
        "consumer_count": channel.consumers,
        "prefetch_count": channel.prefetch,
        "global_prefetch_count": channel.global_prefetch,
        "messages_unacknowledged": channel.unacked,
        "messages_unconfirmed": channel.unconfirmed,
    }


def _consumer(call: ManagementCall, one: ConsumerInfo) -> Json:
    ends = _ends(call, one)
    names = {"name": f"{ends['name']} ({one.channel})", "connection_name": ends["name"]}
    return {
        "consumer_tag": one.tag,
        "queue": {"name": one.queue, "vhost": one.vhost},
        "channel_details": ends | names | {"number": one.channel, "node": node_name(one.node), "user": one.user},
        "ack_required": one.acknowledges,
        "exclusive": one.exclusive,
        "prefetch_count": one.prefetch,
        "consumer_timeout": one.timeout_ms,
        "arguments": {},
        "active": True,
        "activity_status": "up",
    }
