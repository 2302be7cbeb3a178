"""Finds what runs as a user, and says what deleting the user, or changing permissions, does to it."""

import asyncio
from collections import Counter
from collections.abc import Awaitable
from typing import Final, NamedTuple

from quorumlog.aio.client import Client
from quorumlog.aio.managing.security import routes_of, stopped_by
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.notation.text import counted
from quorumlog.tools.operations.action import Result, Unknown

SEARCH_SECONDS: Final = 3.0
"""A node or partition that is down must not hold up the end of a user's access."""
SESSIONS_MAX: Final = 1000
_PROTOCOLS: Final = {"grpc": "gRPC", "kafka": "Kafka", "amqp": "AMQP", "mqtt": "MQTT"}


class Running(NamedTuple):
    """Something that acts in a user's name."""

    kind: str
    """One of schedule, route, connections and mqtt_sessions."""
    stops: bool
    """False for a route that does not depend on the user."""
    text: str


async def running_as(client: Client, user: str, timeout: float) -> Result[list[Running]]:
    """A search that fails is listed in `unknown`."""
    seconds = min(timeout, SEARCH_SECONDS)
    unknown: list[Unknown] = []

    async def attempt(what: str, search: Awaitable[list[Running]]) -> list[Running]:
        try:
            return await search
        except QuorumlogError as error:
            unknown.append({"what": f"the {what} of user {user!r}", "reason": str(error)})
            return []

    found = await asyncio.gather(
        attempt("schedules", _schedules(client, user, seconds)),
        attempt("routes", _routes(client, user, seconds)),
        attempt("connections", _connections(client, user, seconds)),
        attempt("MQTT sessions", _mqtt_sessions(client, user, seconds)),
    )
    return Result([one for some in found for one in some], unknown=unknown)


async def suspension_warnings(client: Client, change: pb.AlterSecurityRequest, timeout: float) -> list[str]:
    """Name the routes and schedules that would stop because their owners lose a permission, or what is not known."""
    warnings = []
    planned = pb.PlannedChange(change=change)
    try:
        for one in await client.schedules.list(timeout=min(timeout, SEARCH_SECONDS)):
            if one.owner:
                planned.schedules.add(name=one.name, topic=one.topic, owner=one.owner)
    except QuorumlogError as error:
        warnings.append(f"cannot tell which schedules this suspends: {error}")
    if (stopped := await stopped_by(client._cluster, planned, timeout)) is None:
        return ["cannot tell which routes and schedules this suspends, because a node of 0.8 has answered"]
    return [one.text for one in stopped] + warnings


async def _schedules(client: Client, user: str, timeout: float) -> list[Running]:
    return [
        Running("schedule", stops=True, text=f"schedule {one.name!r} of topic {one.topic!r} stops")
        for one in await client.schedules.list(timeout=timeout)
        if one.owner == user
    ]


async def _routes(client: Client, user: str, timeout: float) -> list[Running]:
    return [Running("route", one.stops, one.text) for one in await routes_of(client._cluster, user, timeout)]


async def _connections(client: Client, user: str, timeout: float) -> list[Running]:
    protocols = Counter(one.protocol for one in await client.activity.connections(timeout=timeout) if one.user == user)
    if not protocols:
        return []
    listed = ", ".join(counted(count, f"{_PROTOCOLS[name]} connection") for name, count in sorted(protocols.items()))
    return [Running("connections", stops=True, text=f"its logins end: {listed}")]


async def _mqtt_sessions(client: Client, user: str, timeout: float) -> list[Running]:
    if not (sessions := await client.mqtt.sessions(user=user, limit=SESSIONS_MAX, timeout=timeout)):
        return []
    wills = counted(sum(one.will_topic is not None for one in sessions), "will")
    messages = counted(sum(one.backlog for one in sessions), "undelivered message")
    bound = "at least " if len(sessions) == SESSIONS_MAX else ""
    text = f"its MQTT sessions end: {bound}{counted(len(sessions), 'session')}, with {wills} and {messages}"
    return [Running("mqtt_sessions", stops=True, text=text)]
