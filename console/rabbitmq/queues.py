"""Queues, with their counts and rates."""

import asyncio
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Final

from starlette.responses import Response

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.common.amqp.arguments import QUORUM_DELIVERY_LIMIT
from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Json
from quorumlog.console.errors import HttpError, invalid
from quorumlog.console.figures.queue_rates import PERIOD_SECONDS_MIN, QueueRates
from quorumlog.console.rabbitmq.call import ManagementCall, arguments_to_store, deleted, first, node_name, put
from quorumlog.console.rabbitmq.connections import consumer_rows
from quorumlog.console.rabbitmq.listing import name_filter
from quorumlog.util.clock import monotonic

LEADER_WAIT_SECONDS: Final = 2.0


async def list_queues(call: ManagementCall, vhost: str | None = None) -> list[Json]:
    """All queues, or those of a virtual host."""
    if (matches := name_filter(call.query)) is None:
        queues = await call.queues(vhost=vhost)
    else:
        queues = await _measure(call, vhost, None, matches)
    if vhost is not None and not queues:
        await call.topology(vhost)
    return [_row(one, call.account.rates) for one in queues]


async def get_queue(call: ManagementCall, vhost: str, name: str) -> Json:
    """One queue, with its consumers."""
    row = _row(first(await _measure(call, vhost, name, bool)), call.account.rates)
    return row | {"consumer_details": await consumer_rows(call, vhost, name) if row["consumers"] else []}


async def _measure(
    call: ManagementCall, vhost: str | None, name: str | None, wanted: Callable[[str], object]
) -> list[QueueActivity]:
    """An autoscaler takes a missing figure for 0, so wait for the wanted queues' counts and rates, or fail."""
    rates = call.account.rates
    deadline = monotonic() + LEADER_WAIT_SECONDS
    while True:
        queues = await call.queues(name, vhost)
        unknown = [one for one in queues if rates.of(one) is None and wanted(one.name)]
        if not unknown or monotonic() >= deadline:
            break
        await asyncio.sleep(PERIOD_SECONDS_MIN)
    for one in unknown:
        if not one.complete:
            raise HttpError(503, "NO_LEADER", f"no leader of queue {one.name!r} answers", "run quorumlog doctor")
    return queues


async def put_queue(call: ManagementCall, vhost: str, name: str) -> Response:
    """Declare a queue."""
    body = await call.body()
    if body.flag("exclusive"):
        raise invalid("an exclusive queue needs a connection", "declare it over AMQP")
    created = await call.client.amqp.declare_queue(
        name,
        durable=body.flag("durable"),
        auto_delete=body.flag("auto_delete"),
        arguments=arguments_to_store(body),
        vhost=vhost,
        timeout=TIMEOUT,
    )
    return put(created)


async def delete_queue(call: ManagementCall, vhost: str, name: str) -> None:
    """Delete a queue with its messages."""
    unused = call.query.flag("if-unused")
    empty = call.query.flag("if-empty")
    deleted(await call.client.amqp.delete_queue(name, if_unused=unused, if_empty=empty, vhost=vhost, timeout=TIMEOUT))


async def purge_queue(call: ManagementCall, vhost: str, name: str) -> None:
    """Drop the messages that wait."""
    await call.client.amqp.purge_queue(name, vhost=vhost, timeout=TIMEOUT)


def figures(queues: Sequence[QueueActivity], rates: QueueRates) -> Json:
    """The sums of the lengths, and `message_stats`. Each has its rate in NAME_details."""
    ready = sum(one.ready for one in queues)
    leased = sum(one.leased for one in queues)
    known = list(filter(None, map(rates.of, queues)))
    delivered = sum(one.delivered for one in queues), sum(one.delivered for one in known)
    growth = list(map(rates.growth, queues))
    ready_rate = sum(one[0] for one in growth)
    leased_rate = sum(one[1] for one in growth)
    return {
        **_rated("messages", ready + leased, ready_rate + leased_rate),
        **_rated("messages_ready", ready, ready_rate),
        **_rated("messages_unacknowledged", leased, leased_rate),
        "message_stats": {
            **_rated("publish", sum(one.published for one in queues), sum(one.published for one in known)),
            **_rated("deliver_get", *delivered),
            **_rated("deliver", *delivered),
            **_rated("ack", sum(one.totals.get("acked", 0) for one in queues), sum(one.acked for one in known)),
        },
    }


def _rated(name: str, count: int, rate: float) -> Json:
    return {name: count, f"{name}_details": {"rate": round(float(rate), 3)}}


def _delivery_limit(queue: QueueActivity) -> object:
    """The limit in force, also after `queue alter`. Without figures from the leader, it is the declared one."""
    if queue.max_attempts is not None:
        return queue.max_attempts - 1
    return queue.amqp and queue.amqp.arguments.get("x-delivery-limit", QUORUM_DELIVERY_LIMIT)


def _row(queue: QueueActivity, rates: QueueRates) -> Json:
    declared = queue.amqp
    kind = declared.type if declared else "quorum"
    row: Json = {
        "name": queue.name,
        "vhost": queue.vhost,
        "type": kind,
        "durable": declared is None or declared.durable,
        "auto_delete": declared is not None and declared.auto_delete,
        "exclusive": declared is not None and declared.exclusive,
        "arguments": declared.declared_arguments if declared else {},  # Terraform replaces a queue if they differ
        "policy": declared and declared.policy,
        "operator_policy": None,
        "effective_policy_definition": queue.policy_definition,
        "state": "running" if queue.complete else "down",
    }
    if kind == "quorum" and isinstance(limit := _delivery_limit(queue), int):
        row["delivery_limit"] = limit if limit >= 0 else "unlimited"
    if queue.complete:
        row |= figures([queue], rates)
        row |= {"node": node_name(queue.nodes[0]), "consumers": queue.consumers, "message_bytes": queue.size_bytes}
        row["message_bytes_ready"] = queue.size_bytes - queue.leased_bytes
        row["message_bytes_unacknowledged"] = queue.leased_bytes
        if (idle_ms := rates.idle_since_ms(queue)) is not None:
            row["idle_since"] = datetime.fromtimestamp(idle_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return row
