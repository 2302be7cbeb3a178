"""The connections and consumers of all protocols, and the jobs that they hold."""

from collections.abc import Iterable
from dataclasses import asdict
from typing import Final, NamedTuple

from quorumlog.aio.activity.admin import ask_activity, consumers_request, silent_nodes
from quorumlog.aio.activity.merging import merge_connections, merge_consumers
from quorumlog.aio.activity.types import ConsumerInfo
from quorumlog.console.accounts import CLIENT_ID, TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.errors import HttpError, not_found
from quorumlog.proto import activity_pb2 as ap
from quorumlog.util.clock import monotonic, wall_ms

_CLIENT: Final = ("client", "user", "address", "protocol", "host", "pid")
"""The fields by which a search finds a client."""


class _Activity(NamedTuple):
    answers: list[ap.ActivityResponse]
    unknown: list[Json]


async def _ask(account: Account, request: ap.ActivityRequest, what: str) -> _Activity:
    answers = await ask_activity(account.cluster, request, TIMEOUT)
    unknown = await account.monitor.answers.beyond(account.cluster, (one.node_id for one in answers), what)
    return _Activity(answers, unknown)


def _connections(account: Account, answers: list[ap.ActivityResponse]) -> list[Json]:
    found = merge_connections(answers)
    rates = account.traffic.rates(found, monotonic())
    now_ms = wall_ms()
    return [
        {
            **asdict(one),
            "age_seconds": max(0, now_ms - one.connected_ms) / 1000,
            "channel_count": len(one.channels) if one.protocol == "amqp" else None,
            "received_bytes_per_second": rates[one.id][0],
            "sent_bytes_per_second": rates[one.id][1],
        }
        for one in found
    ]


async def list_all(account: Account, arguments: Arguments) -> Json:
    """Return the user's connections; with describe on the cluster, everybody's. Those of consoles come last."""
    answers, unknown = await _ask(account, ap.ActivityRequest(connections=True), "the connections")
    rows = sorted(_connections(account, answers), key=lambda row: row["client"] == CLIENT_ID)
    return {"connections": arguments.page(rows, *_CLIENT, "vhost"), "unknown": unknown}


async def describe(account: Account, arguments: Arguments, connection: str) -> Json:
    """Return a connection with its channels and consumers."""
    request = ap.ActivityRequest(connections=True, consumers=True, connection_id=connection, jobs=10)
    answers = await ask_activity(account.cluster, request, TIMEOUT)
    if (found := next((row for row in _connections(account, answers) if row["id"] == connection), None)) is None:
        silent = await silent_nodes(account.cluster, (one.node_id for one in answers))
        if (node := connection.partition("-")[0]) in map(str, silent):
            raise HttpError(503, "UNAVAILABLE", f"node {node} does not answer, so its connections are unknown")
        raise _closed()
    own = _consumer_lists(arguments, merge_consumers(answers))
    return {"connection": found, "channels": arguments.page(found.pop("channels")), **own}


async def close(account: Account, arguments: Arguments, connection: str) -> Json:
    """Close a connection."""
    reason = arguments.text("reason", "closed in the console")
    if not await account.client.activity.close_connection(connection, reason, timeout=TIMEOUT):
        raise _closed()
    return {"closed": True}


def _closed() -> HttpError:
    return not_found("there is no such connection", "it may have been closed")


async def consumers(account: Account, arguments: Arguments) -> Json:
    """Return the consumers of queues, the members of groups, and MQTT's subscriptions."""
    return await consumers_of(account, arguments, arguments.text("queue", "") or None, arguments.vhost())


async def consumers_of(account: Account, arguments: Arguments, queue: str | None, vhost: str | None) -> Json:
    """Return the consumers of a queue or virtual host, or all."""
    request = consumers_request(queue, vhost)
    request.mqtt_filters = True
    answers, unknown = await _ask(account, request, "the consumers")
    return _consumer_lists(arguments, merge_consumers(answers)) | {"unknown": unknown}


def _consumer_lists(arguments: Arguments, found: Iterable[ConsumerInfo]) -> Json:
    """Return the consumers, and their jobs with the longest held first."""
    rows = [asdict(one) for one in found]
    searched = ("queue", "group", "tag", *_CLIENT)
    jobs = [
        job | {key: row[key] for key in (*searched, "vhost", "connection")} for row in rows for job in row.pop("jobs")
    ]
    jobs.sort(key=lambda job: -job["held_seconds"])
    return {"consumers": arguments.page(rows, *searched), "jobs": arguments.page(jobs, *searched)}
