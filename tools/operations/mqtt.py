"""MQTT sessions and retained messages. For `listed` and `selection`, see `act_on_matches`."""

from collections.abc import Collection, Mapping
from typing import Any

from quorumlog.aio.client import Client
from quorumlog.aio.managing.mqtt import MqttSession, RetainedMessage
from quorumlog.tools.operations.action import Guard, Result
from quorumlog.tools.operations.matches import Matches, act_on_matches, fingerprint


async def end_sessions(
    client: Client,
    guard: Guard,
    conditions: Mapping[str, Any],
    *,
    everything: bool = False,
    listed: bool = False,
    selection: Collection[str] | None = None,
) -> Result[Matches[MqttSession]]:
    """End the sessions that meet the `conditions` of `client.mqtt.sessions`. `everything` permits giving none."""

    async def find(limit: int) -> dict[str, MqttSession]:
        found = await client.mqtt.sessions(**conditions, limit=limit, timeout=guard.timeout)
        return {fingerprint(session.user, session.client_id): session for session in found}

    async def end(session: MqttSession | None) -> int:
        narrowed = dict(conditions)
        if session is not None:
            narrowed |= {"user": session.user or "", "client_id": session.client_id}
        return await client.mqtt.end_sessions(
            **narrowed, everything=everything, dry_run=guard.dry_run, timeout=guard.timeout
        )

    return await act_on_matches(guard, find, end, listed=listed, selection=selection)


async def clear_retained(
    client: Client,
    guard: Guard,
    pattern: str | None,
    user: str | None,
    *,
    listed: bool = False,
    selection: Collection[str] | None = None,
) -> Result[Matches[RetainedMessage]]:
    """Clear the retained messages that match a filter, that a user has published, or both."""

    async def find(limit: int) -> dict[str, RetainedMessage]:
        found = await client.mqtt.retained(pattern, user=user, limit=limit, timeout=guard.timeout)
        return {
            fingerprint(message.topic, message.user, message.size_bytes, message.payload): message for message in found
        }

    async def clear(message: RetainedMessage | None) -> int:
        narrowed = pattern if message is None else message.topic
        return await client.mqtt.clear_retained(narrowed, user=user, dry_run=guard.dry_run, timeout=guard.timeout)

    return await act_on_matches(guard, find, clear, listed=listed, selection=selection)
