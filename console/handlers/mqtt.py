"""The web console's handlers that list and end MQTT sessions, and list and clear retained messages."""

from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Final

from quorumlog.aio.managing.mqtt import MqttSession, RetainedMessage, message_of
from quorumlog.common.numbers import parse_positive_duration, parse_positive_period
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.errors import invalid
from quorumlog.console.handlers.operating import guard_of, preview_json, unknown_json, warnings_json, with_losses
from quorumlog.errors import NotAuthorized, Retriable
from quorumlog.proto.mqtt_admin_pb2 import RetainedInfo
from quorumlog.proto.quotas import ANONYMOUS
from quorumlog.tools.notation.mqtt import parse_user, payload_text, retained_json
from quorumlog.tools.notation.text import counted
from quorumlog.tools.operations import mqtt as operations
from quorumlog.tools.operations.action import Guard, Result
from quorumlog.tools.operations.matches import Matches
from quorumlog.util.clock import wall_ms
from quorumlog.util.durations import Duration

ROWS_MAX: Final = 2000
"""A list shows at most this many rows. Its conditions still search all sessions or messages."""
_READERS_SECONDS: Final = 3.0


def _user(arguments: Arguments) -> str | None:
    """The user to select: None for any, and empty for clients without a login."""
    return parse_user(arguments.text("user")) if arguments.has("user") else None


def _session_conditions(
    arguments: Arguments, parse: Callable[[str], Duration] = parse_positive_duration
) -> dict[str, Any]:
    """The arguments for `client.mqtt` that were given."""
    conditions: dict[str, Any] = {
        name: arguments.text(name) for name in ("client_id", "prefix", "filter") if arguments.has(name)
    }
    if arguments.has("user"):
        conditions["user"] = _user(arguments)
    state = arguments.choice("state", ("any", "online", "offline"))
    if state != "any":
        conditions["online"] = state == "online"
    if arguments.has("offline_for"):
        if state == "online":
            raise invalid("state=online and offline_for exclude each other")
        try:
            conditions["offline_for"] = parse(arguments.text("offline_for"))
        except ValueError as error:
            raise invalid(f"offline_for: {error}") from None
    return conditions


def _session_json(session: MqttSession) -> Json:
    since = session.offline_since
    offline_seconds = None if since is None else max(0, wall_ms() / 1000 - since)
    return asdict(session) | {"user": session.user or ANONYMOUS, "offline_seconds": offline_seconds}


def _retained_json(message: RetainedMessage) -> Json:
    seconds_left = None if message.expires is None else max(0, message.expires - wall_ms() / 1000)
    return retained_json(message) | {"seconds_left": seconds_left, "preview": payload_text(message)}


def _limit(arguments: Arguments) -> int | None:
    """A download takes all rows. A page asks for one more than it shows, which tells whether it has all."""
    return None if arguments.has("csv") else ROWS_MAX + 1


def _first_rows(arguments: Arguments, name: str, rows: list[Json]) -> Json:
    shown = rows if arguments.has("csv") else rows[:ROWS_MAX]
    return {name: arguments.page(shown), "complete": len(shown) == len(rows)}


async def sessions(account: Account, arguments: Arguments) -> Json:
    """Return the first sessions that meet the conditions, and whether those are all."""
    conditions = _session_conditions(arguments)
    found = await account.client.mqtt.sessions(**conditions, limit=_limit(arguments), timeout=TIMEOUT)
    return _first_rows(arguments, "sessions", list(map(_session_json, found)))


async def readers(account: Account) -> tuple[list[Json], list[Json]]:
    """Return the rows and the `unknown` that sessions add to the consumers of MQTT's log. Shared ones read queues."""
    try:
        await account.monitor.snapshot()  # it needs the same permission, and refuses without an audit event
        found = await account.client.mqtt.sessions(limit=ROWS_MAX + 1, timeout=_READERS_SECONDS)
    except (NotAuthorized, Retriable) as error:
        return [], unknown_json([{"what": "the MQTT sessions", "reason": error.message}])
    rows = [
        {
            "kind": "MQTT session",
            "name": one.client_id,
            "user": one.user or ANONYMOUS,
            "vhost": None,
            "members": int(one.online),
            "lag": one.backlog,
            "archiver": False,
        }
        for one in found[:ROWS_MAX]
        if sum(name.startswith("$share/") for name in one.filters) < one.filter_count
    ]
    further = {"what": "further MQTT sessions", "reason": f"this list reads only the first {ROWS_MAX:,}"}
    return rows, unknown_json([further] if len(found) > ROWS_MAX else [])


async def end_sessions(account: Account, arguments: Arguments) -> Json:
    """End the sessions that meet the conditions."""
    conditions = _session_conditions(arguments, parse_positive_period)
    if not conditions:
        raise invalid("no session was selected", "give a condition, such as user or offline_for")
    guard = guard_of(arguments)
    result = await operations.end_sessions(
        account.client,
        guard,
        conditions,
        listed=True,
        selection=_selection(arguments),
        first=arguments.number("first", 1),
    )
    return _matches_json(guard, result, "ended", "session", _session_row)


def _selection(arguments: Arguments) -> list[str] | None:
    return arguments.texts("selection") if "selection" in arguments.given else None


def _matches_json[T](guard: Guard, result: Result[Matches[T]], verb: str, noun: str, row: Callable[[T], Json]) -> Json:
    """The count is under the key `verb`."""
    count = result.value.count
    shown = result.value.shown
    if not guard.dry_run:
        return {verb: count, "summary": counted(count, noun)} | warnings_json(result)
    plan = {
        verb: count,
        "found": bool(shown),
        "summary": counted(len(shown), noun),
        "changes": [row(match) for match in shown.values()],
        "effects": [f"These are the first of {count:,}. Repeat this for the others."] if count > len(shown) else [],
        "confirmed": {"selection": list(shown)},
    }
    return with_losses(plan, preview_json(guard, result)) if result.preview else plan


def _session_row(session: MqttSession) -> Json:
    state = "online" if session.online else "offline"
    user = session.user or ANONYMOUS
    return {"client_id": session.client_id, "user": user, "state": state, "backlog": session.backlog}


async def retained(account: Account, arguments: Arguments) -> Json:
    """Return the first retained messages that meet the conditions, and whether those are all."""
    pattern = arguments.text("filter", "") or None
    found = await account.client.mqtt.retained(pattern, user=_user(arguments), limit=_limit(arguments), timeout=TIMEOUT)
    return _first_rows(arguments, "messages", list(map(_retained_json, found)))


async def clear_retained(account: Account, arguments: Arguments) -> Json:
    """Clear the retained messages that meet the conditions."""
    pattern = arguments.text("filter", "") or None
    user = _user(arguments)
    if pattern is None and user is None:
        raise invalid("no message was selected", "give a filter or a user")
    guard = guard_of(arguments)
    result = await operations.clear_retained(
        account.client, guard, pattern, user, listed=True, selection=_selection(arguments)
    )
    return _matches_json(guard, result, "cleared", "retained message", _retained_row)


def _retained_row(info: RetainedInfo) -> Json:
    return {"topic": info.topic, "user": info.user or None, "payload": payload_text(message_of(info))}
