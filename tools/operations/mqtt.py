"""MQTT sessions and retained messages. For `listed`, `selection` and `first`, see `act_on_matches`."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from itertools import batched
from typing import Any, Final

from quorumlog.aio.client import Client
from quorumlog.aio.managing.mqtt import MqttSession
from quorumlog.proto.mqtt_admin_pb2 import RetainedInfo
from quorumlog.tools.operations.action import Guard, Result
from quorumlog.tools.operations.matches import Matches, act_on_matches, fingerprint
from quorumlog.tools.operations.previews import Loss

CONCURRENT_CALLS: Final = 16


async def end_sessions(
    client: Client,
    guard: Guard,
    conditions: Mapping[str, Any],
    *,
    everything: bool = False,
    listed: bool = False,
    selection: Sequence[str] | None = None,
    first: int | None = None,
) -> Result[Matches[MqttSession]]:
    """End the sessions that meet the `conditions` of `client.mqtt.sessions`. `everything` permits giving none."""

    async def find(limit: int | None) -> dict[str, MqttSession]:
        found = await client.mqtt.sessions(**conditions, limit=limit, timeout=guard.timeout)
        return {fingerprint(session.user, session.client_id, session.online): session for session in found}

    async def end_one_or_all(session: MqttSession | None) -> int:
        narrowed = dict(conditions)
        if session is not None:
            narrowed |= {"user": session.user or "", "client_id": session.client_id, "online": session.online}
        return await client.mqtt.end_sessions(
            **narrowed, everything=everything, dry_run=guard.dry_run, timeout=guard.timeout
        )

    async def end(sessions: Sequence[MqttSession] | None) -> int:
        if sessions is None:
            return await end_one_or_all(None)
        count = 0
        for batch in batched(sessions, CONCURRENT_CALLS, strict=False):
            count += sum(await asyncio.gather(*map(end_one_or_all, batch)))
        return count

    return await act_on_matches(guard, find, end, listed=listed, selection=selection, first=first, loss_of=_backlog_of)


def _backlog_of(sessions: Iterable[MqttSession]) -> Loss:
    count = sum(session.backlog for session in sessions)
    return Loss(kind=Loss.UNREAD, owner=Loss.MQTT_SESSIONS, count=count, precision=Loss.AT_MOST, is_named=True)


async def clear_retained(
    client: Client,
    guard: Guard,
    pattern: str | None,
    user: str | None,
    *,
    listed: bool = False,
    selection: Sequence[str] | None = None,
) -> Result[Matches[RetainedInfo]]:
    """Clear the retained messages that match a filter, that a user has published, or both."""

    async def find(limit: int | None) -> dict[str, RetainedInfo]:
        found = await client.mqtt._list_retained(pattern, user, limit, guard.timeout)
        return {fingerprint(one.topic, one.user, one.size_bytes, one.payload, one.payload_crc): one for one in found}

    async def clear(messages: Sequence[RetainedInfo] | None) -> int:
        if messages is not None:
            return await client.mqtt._clear_listed(messages, guard.timeout)
        return await client.mqtt.clear_retained(pattern, user=user, dry_run=guard.dry_run, timeout=guard.timeout)

    return await act_on_matches(guard, find, clear, listed=listed, selection=selection)
