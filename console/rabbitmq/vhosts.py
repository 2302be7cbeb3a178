"""Virtual hosts."""

import asyncio
from collections import defaultdict

from starlette.responses import Response

from quorumlog.aio.cluster import Deadline
from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Json
from quorumlog.console.rabbitmq.call import ManagementCall, first, node_name, put
from quorumlog.console.rabbitmq.limits import VHOST_LIMITS
from quorumlog.console.rabbitmq.queues import figures
from quorumlog.console.rabbitmq.unsupported import refusal
from quorumlog.errors import InvalidRequest
from quorumlog.proto import activity_pb2 as ap
from quorumlog.tools.definitions.export import vhost_metadata
from quorumlog.tools.definitions.transfer import grant_to_administrator


async def list_vhosts(call: ManagementCall, only: str | None = None) -> list[Json]:
    """The virtual hosts, with the sums of their queues."""
    topology = await call.topology(only)
    queues = defaultdict(list)
    for queue in await call.queues(vhost=only):
        queues[queue.vhost].append(queue)
    live = (await call.ask_own_node(ap.ActivityRequest())).live_nodes
    states = {node_name(one): "running" if one in live else "nodedown" for one in call.account.cluster.cache.nodes}
    return [
        {
            "name": name,
            "metadata": (metadata := vhost_metadata(topology, name)),
            **metadata,
            "tracing": False,
            "protected_from_deletion": False,
            "cluster_state": states,
            **figures(queues[name], call.account.rates),
        }
        for name in (topology.vhosts if only is None else [only])
    ]


async def get_vhost(call: ManagementCall, name: str) -> Json:
    """One virtual host."""
    return first(await list_vhosts(call, name))


async def put_vhost(call: ManagementCall, name: str) -> Response:
    """Create a virtual host, or replace its description and tags. The default queue type stays unless one is given."""
    body = await call.body()
    if body.flag("tracing"):
        raise refusal("tracing of virtual hosts")
    kind = body.text("default_queue_type", body.text("defaultqueuetype", "undefined"))  # its name in RabbitMQ 3.11
    before = await call.topology()
    await call.client.amqp.create_vhost(
        name,
        default_queue_type=None if kind == "undefined" else kind,
        description=body.text("description", ""),
        tags=body.names("tags"),
        timeout=TIMEOUT,
    )
    if created := name not in before.vhosts:
        await grant_to_administrator(call.client, [name], TIMEOUT)
    return put(created)


async def delete_vhost(call: ManagementCall, name: str) -> None:
    """Delete a virtual host with its queues, as RabbitMQ does. The first attempt checks the permission."""
    await call.topology(name)
    deadline = Deadline(TIMEOUT)
    while True:
        try:
            await call.client.amqp.delete_vhost(name, timeout=TIMEOUT)
            break
        except InvalidRequest:
            if name == "/" or deadline.passed:
                raise
        await _empty_vhost(call, name)
    await VHOST_LIMITS.forget(call, name)


async def _empty_vhost(call: ManagementCall, vhost: str) -> None:
    await grant_to_administrator(call.client, [vhost], TIMEOUT)  # the tag alone deletes no queue
    activity = call.client.activity
    for connection in await activity.connections(timeout=TIMEOUT):
        if connection.vhost == vhost:
            await activity.close_connection(connection.id, f"vhost {vhost!r} is being deleted", timeout=TIMEOUT)
    for queue in (await call.topology()).queues:
        if queue.vhost == vhost and not queue.exclusive:
            await call.client.amqp.delete_queue(queue.name, vhost=vhost, timeout=TIMEOUT)
    await asyncio.sleep(0.1)  # exclusive queues go with their connections
