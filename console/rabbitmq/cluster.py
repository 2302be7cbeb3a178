"""The overview and the nodes."""

from typing import Final

from starlette.responses import JSONResponse, Response

import quorumlog
from quorumlog.aio.activity.admin import ask_activity
from quorumlog.common.amqp import RABBITMQ_VERSION
from quorumlog.common.amqp.arguments import EXCHANGE_TYPES
from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Json
from quorumlog.console.rabbitmq.call import ManagementCall, first, node_name
from quorumlog.console.rabbitmq.connections import list_connections
from quorumlog.console.rabbitmq.queues import figures
from quorumlog.proto import activity_pb2 as ap

# Strict decoders need these fields, which describe Erlang.
_ERLANG_OVERVIEW: Final = {"erlang_version": "", "erlang_full_version": "", "statistics_db_event_queue": 0}
_ERLANG_NODE: Final = {"run_queue": 0, "proc_total": 0, "enabled_plugins": []}


async def overview(call: ManagementCall) -> Json:
    """The sums of what the user may see."""
    topology = await call.topology()
    connections = await list_connections(call)
    queues = await call.queues()
    node = node_name(call.options.node_id)
    totals = figures(queues, call.account.rates)
    return {
        "product_name": "quorumlog",
        "product_version": quorumlog.__version__,
        "rabbitmq_version": RABBITMQ_VERSION,
        "management_version": RABBITMQ_VERSION,
        **_ERLANG_OVERVIEW,
        "cluster_name": (await cluster_name(call))["name"],
        "node": node,
        "rates_mode": "basic",
        "disable_stats": False,
        "exchange_types": [{"name": name, "enabled": True} for name in EXCHANGE_TYPES],
        "message_stats": totals.pop("message_stats"),
        "queue_totals": totals,
        "churn_rates": {},
        "object_totals": {
            "connections": len(connections),
            "channels": sum(one["channels"] for one in connections),
            "consumers": sum(one.consumers for one in queues),
            "exchanges": len(topology.exchanges),
            "queues": len(queues),
        },
        "listeners": [
            {"node": node, "protocol": protocol, "ip_address": host, "port": port, "tls": call.options.tls is not None}
            for protocol, (host, port) in call.options.listeners.items()
        ],
    }


async def cluster_name(call: ManagementCall) -> Json:
    """A name made of the cluster's id."""
    return {"name": f"quorumlog@{call.account.cluster.cache.cluster_id.hex()}"}


async def list_nodes(call: ManagementCall) -> list[Json]:
    """All members. One that does not answer has no figures."""
    cluster = call.account.cluster
    answers = {one.node_id: one for one in await ask_activity(cluster, ap.ActivityRequest(resources=True), TIMEOUT)}
    return [
        {"name": node_name(node_id), "type": "disc", "running": node_id in answers, "being_drained": node.draining}
        | (_resources(answers[node_id].resources) | _partitions(node_id, answers) if node_id in answers else {})
        for node_id, node in sorted(cluster.cache.nodes.items())
    ]


def _partitions(node_id: int, answers: dict[int, ap.ActivityResponse]) -> Json:
    """The running nodes that this one does not hear, or that do not hear it."""
    linked = {one for one, answer in answers.items() if node_id in answer.live_nodes} & {*answers[node_id].live_nodes}
    return {"partitions": [node_name(one) for one in sorted(answers.keys() - linked - {node_id})]}


def _resources(used: ap.Resources) -> Json:
    return {
        "uptime": int(used.uptime_seconds * 1000),
        "os_pid": str(used.pid),
        "processors": used.processors,
        "mem_used": used.memory_used_bytes,
        "mem_limit": used.memory_bytes,
        "mem_alarm": used.memory_short,
        "disk_free": used.disk_free_bytes if used.HasField("disk_free_bytes") else None,
        "disk_free_limit": used.disk_free_bytes_min,
        "disk_free_alarm": used.disk_full,
        "fd_used": used.open_files,
        "fd_total": used.open_files_max,
        "rates_mode": "basic",
        **_ERLANG_NODE,
    }


async def get_node(call: ManagementCall, name: str) -> Json:
    """One member."""
    return first(one for one in await list_nodes(call) if one["name"] == name)


async def version(_: ManagementCall) -> Response:
    """The same as `rabbitmq_version` in the overview."""
    return JSONResponse(RABBITMQ_VERSION)
