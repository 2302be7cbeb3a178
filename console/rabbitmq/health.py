"""Health checks. Each answers 200, or 503 with the reason. One that cannot find out fails."""

import asyncio
from contextlib import suppress
from typing import Final

from starlette.responses import JSONResponse, Response

from quorumlog.aio.activity.admin import ask_activity
from quorumlog.aio.cluster import ATTEMPT_SECONDS, Deadline
from quorumlog.aio.rpc.channels import Connection
from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Json, whole_number
from quorumlog.console.errors import invalid
from quorumlog.console.rabbitmq.call import ManagementCall, node_name
from quorumlog.errors import QuorumlogError
from quorumlog.node.util.patterns import compile_pattern
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.partitions import depending_on

_SILENCE_SECONDS: Final = 5.0
"""A node that has just died counts as running until its peers miss it, so the alarm check waits this long."""
_RETRY_SECONDS: Final = 0.25
_DAY_SECONDS: Final = 86_400
_UNIT_DAYS: Final = {"days": 1, "weeks": 7, "months": 365.25 / 12, "years": 365.25}
_WITH_TLS: Final = {"amqp": "amqp/ssl", "mqtt": "mqtt/ssl", "http": "https"}
_PROTOCOL_ALIASES: Final = {
    **dict.fromkeys(("amqp091", "amqp0.9.1", "amqp0-9-1", "amqp0_9_1"), "amqp"),
    "amqps": "amqp/ssl",
    "mqtts": "mqtt/ssl",
}


def _ok(**details: object) -> Response:
    return JSONResponse({"status": "ok", **details})


def _failed(reason: str, **details: object) -> Response:
    return JSONResponse({"status": "failed", "reason": reason, **details}, 503)


async def _health(call: ManagementCall) -> ap.Health:
    return (await call.ask_own_node(ap.ActivityRequest(health=True))).health


async def alarms(call: ManagementCall) -> Response:
    """Whether any running node is short of memory or disk."""
    request = ap.ActivityRequest(alarms=True)
    deadline = Deadline(_SILENCE_SECONDS)
    while True:
        answers = await ask_activity(call.account.cluster, request, TIMEOUT)
        if all(one.cut_off for one in answers):
            return _failed("no node that reaches a majority of the cluster answers", alarms=[])
        if not _silent(answers) or deadline.passed:
            return _alarms(answers)
        await asyncio.sleep(_RETRY_SECONDS)


async def local_alarms(call: ManagementCall) -> Response:
    """Whether this node is short of memory or disk."""
    answer = await call.ask_own_node(ap.ActivityRequest(alarms=True))
    answer.ClearField("live_nodes")  # the others were not asked
    return _alarms([answer])


def _silent(answers: list[ap.ActivityResponse]) -> set[int]:
    """The nodes that gave no answer, although their peers hear them."""
    return {node_id for one in answers for node_id in one.live_nodes} - {one.node_id for one in answers}


def _alarms(answers: list[ap.ActivityResponse]) -> Response:
    found = [
        {"node": node_name(one.node_id), "resource": kind}
        for one in sorted(answers, key=lambda one: one.node_id)
        for kind, is_short in (("memory", one.resources.memory_short), ("disk", one.resources.disk_full))
        if is_short
    ]
    if found:
        return _failed("a node is short of memory or disk", alarms=found)
    if silent := _silent(answers):
        return _failed(f"node {min(silent)} is running, but does not report its alarms", alarms=[])
    return _ok()


async def alive(call: ManagementCall, vhost: str) -> Response:
    """Whether this node reaches a majority, and the cluster's metadata has a leader and the virtual host."""
    if (await call.ask_own_node(ap.ActivityRequest())).cut_off:
        return _failed(f"node {call.options.node_id} reaches no majority of the cluster")
    await call.topology(vhost)
    return _ok()


async def ready(call: ManagementCall) -> Response:
    """What /readyz says. A node that is ready has the metadata, and serves every virtual host."""
    reason = (await _health(call)).why_not_ready
    return _failed(f"node {call.options.node_id} is not ready: {reason}") if reason else _ok()


async def below_connection_limit(call: ManagementCall) -> Response:
    """Whether this node has room for another AMQP connection."""
    if (await _health(call)).at_connection_limit:
        return _failed("the node has as many connections as connections_max allows")
    return _ok()


async def ready_for_clients(call: ManagementCall) -> Response:
    """Whether a load balancer should send AMQP clients to this node."""
    if "amqp" not in call.options.listeners:
        return _failed("the node has no AMQP port: set amqp_address")
    answer = await ready(call)
    return await below_connection_limit(call) if answer.status_code == 200 else answer


async def certificate_expiration(call: ManagementCall, within: str, unit: str) -> Response:
    """Whether this node's certificates and their CAs stay valid for that long."""
    if (days := _UNIT_DAYS.get(unit.lower())) is None:
        raise invalid(f"the unit must be one of {', '.join(_UNIT_DAYS)}, not {unit!r:.40}")
    seconds = whole_number("the period", within) * days * _DAY_SECONDS
    health = await _health(call)
    if health.HasField("certificate_seconds") and (left := health.certificate_seconds) <= seconds:
        when = f"expires in {left / _DAY_SECONDS:.1f} days" if left > 0 else "has expired"
        return _failed(f"a certificate of node {call.options.node_id} {when}")
    return _ok()


async def port_listener(call: ManagementCall, given: str) -> Response:
    """Whether this node listens on the port."""
    port = whole_number("the port", given, 1, 65535)
    ports = sorted(port for _, port in call.options.ports)
    return _ok(port=port) if port in ports else _failed("No active listener", missing=port, ports=ports)


async def protocol_listener(call: ManagementCall, given: str) -> Response:
    """Whether this node serves all of the comma-separated protocols."""
    served = sorted({_WITH_TLS.get(name, name) if call.options.tls else name for name, _ in call.options.ports})
    missing = [name for name in given.lower().split(",") if _PROTOCOL_ALIASES.get(name, name) not in served]
    return _failed("No active listener", missing=missing, protocols=served) if missing else _ok(protocols=served)


async def quorum_critical(call: ManagementCall) -> Response:
    """Whether every queue and topic on this node, and the metadata, would keep a majority if the node stopped."""
    cluster = call.account.cluster
    own = await cluster.ask(cluster.bootstrap[0], _ask_quorum, ATTEMPT_SECONDS)
    if len(own.nodes) == 1:
        return _ok(reason="single node cluster")  # as on RabbitMQ: a script that waits for this would never end
    answers = [own]

    async def ask(address: str) -> None:
        with suppress(QuorumlogError):
            answers.append(await cluster.ask(address, _ask_quorum, ATTEMPT_SECONDS))

    await asyncio.gather(*(ask(node.address) for node in own.nodes if node.up and node.node_id != own.node_id))
    if not (topics := {one.latest.topic for one in depending_on(own.node_id, answers)}):
        return _ok()
    listed = (await call.ask_own_node(ap.ActivityRequest(queues=True, without_counts=True))).queues
    critical = (one.definition for one in listed if one.topic and one.topic in topics)
    queues = [_named("queue", one.vhost, one.name) for one in critical]
    others = [_named("topic", "/", name) for name in sorted(topics - {one.topic for one in listed}) if name]
    reason = f"without node {own.node_id}, some queues or topics have no majority of replicas in sync"
    hidden = "; those that you may not see are not listed" if "" in topics else ""
    return _failed(reason + hidden, queues=queues + others)


async def _ask_quorum(connection: Connection, seconds: float) -> pb.StatusResponse:
    return await connection.admin.Status(pb.StatusRequest(quorum_only=True), timeout=seconds)


async def leaders(call: ManagementCall, vhost: str | None = None, pattern: str = "") -> Response:
    """Whether the replicated queues whose names match have leaders."""
    try:
        matches = compile_pattern(pattern).search
    except ValueError as error:
        raise invalid(f"the pattern is not valid: {error}", "use RE2 syntax, which has no look-around") from None
    queues = await call.queues(vhost=vhost)
    if vhost is not None and not queues:
        await call.topology(vhost)
    if down := [one for one in queues if one.stored_as and not one.complete and matches(one.name)]:
        return _failed("these queues have no leader", queues=[_named("queue", one.vhost, one.name) for one in down])
    return _ok()


async def leaders_in_all_vhosts(call: ManagementCall, pattern: str = "") -> Response:
    """Like `leaders`."""
    return await leaders(call, None, pattern)


def _named(kind: str, vhost: str, name: str) -> Json:
    readable = f"{kind} {name!r} in vhost {vhost!r}"
    return {"name": name, "virtual_host": vhost, "readable_name": readable, "type": "quorum"}
