"""The connections and consumers of all protocols, and the jobs that they hold."""

from collections.abc import Iterable
from dataclasses import asdict

from quorumlog.aio.activity.admin import ask_activity
from quorumlog.aio.activity.merging import merge_consumers
from quorumlog.aio.activity.types import ConsumerInfo
from quorumlog.node.web.accounts import CLIENT_ID, TIMEOUT, Account
from quorumlog.node.web.arguments import Arguments, Json
from quorumlog.node.web.errors import HttpError, not_found
from quorumlog.proto import activity_pb2 as ap
from quorumlog.util.clock import monotonic, wall_ms


async def _connections(account: Account) -> list[Json]:
    found = await account.client.activity.connections(timeout=TIMEOUT)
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
    rows = sorted(await _connections(account), key=lambda row: row["client"] == CLIENT_ID)
    return {"connections": arguments.page(rows, "client", "user", "address", "protocol", "vhost")}


async def describe(account: Account, arguments: Arguments, connection: str) -> Json:
    """Return a connection with its channels and consumers."""
    if (found := next((row for row in await _connections(account) if row["id"] == connection), None)) is None:
        raise _closed()
    request = ap.ActivityRequest(consumers=True, connection_id=connection, jobs=10)
    own = merge_consumers(await ask_activity(account.cluster, request, TIMEOUT))
    return {"connection": found, "channels": arguments.page(found.pop("channels")), **consumer_lists(arguments, own)}


async def close(account: Account, arguments: Arguments, connection: str) -> Json:
    """Close a connection."""
    reason = arguments.text("reason", "closed in the console")
    if not await account.client.activity.close_connection(connection, reason, timeout=TIMEOUT):
        raise _closed()
    return {"closed": True}


def _closed() -> HttpError:
    return not_found("there is no such connection", "it may have been closed")


async def consumers(account: Account, arguments: Arguments) -> Json:
    """Return the consumers of queues and the members of groups."""
    queue = arguments.text("queue", "") or None
    return consumer_lists(
        arguments, await account.client.activity.consumers(queue, vhost=arguments.vhost(), timeout=TIMEOUT)
    )


def consumer_lists(arguments: Arguments, found: Iterable[ConsumerInfo]) -> Json:
    """Return the consumers, and their jobs with the longest held first."""
    rows = [asdict(one) for one in found]
    searched = ("queue", "group", "client", "user", "address", "tag", "protocol", "host")
    jobs = [
        job | {key: row[key] for key in (*searched, "pid", "vhost", "connection")}
        for row in rows
        for job in row.pop("jobs")
    ]
    jobs.sort(key=lambda job: -job["held_seconds"])
    return {"consumers": arguments.page(rows, *searched), "jobs": arguments.page(jobs, *searched)}
