"""The web console's handlers that list and end MQTT sessions, and list and clear retained messages."""

from dataclasses import asdict
from typing import Any, Final

from quorumlog.aio.managing.mqtt import MqttSession, RetainedMessage
from quorumlog.node.web.accounts import TIMEOUT, Account
from quorumlog.node.web.arguments import Arguments, Json
from quorumlog.node.web.errors import invalid
from quorumlog.proto.quotas import ANONYMOUS
from quorumlog.tools.forms.mqtt import parse_user, retained_json
from quorumlog.tools.forms.numbers import parse_positive_duration
from quorumlog.tools.forms.text import counted
from quorumlog.util.clock import wall_ms

ROWS_MAX: Final = 2000
"""A list shows at most this many rows. Its conditions still search all sessions or messages."""


def _user(arguments: Arguments) -> str | None:
    """The user to select: None for any, and empty for clients without a login."""
    return parse_user(arguments.text("user")) if arguments.has("user") else None


def _session_conditions(arguments: Arguments) -> dict[str, Any]:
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
            conditions["offline_for"] = parse_positive_duration(arguments.text("offline_for"))
        except ValueError as error:
            raise invalid(f"offline_for: {error}") from None
    return conditions


def _session_json(session: MqttSession) -> Json:
    since = session.offline_since
    offline_seconds = None if since is None else max(0, wall_ms() / 1000 - since)
    return asdict(session) | {"user": session.user or ANONYMOUS, "offline_seconds": offline_seconds}


def _retained_json(message: RetainedMessage) -> Json:
    seconds_left = None if message.expires is None else max(0, message.expires - wall_ms() / 1000)
    return retained_json(message) | {"seconds_left": seconds_left}


async def sessions(account: Account, arguments: Arguments) -> Json:
    """Return the first sessions that meet the conditions, and whether those are all."""
    found = await account.client.mqtt.sessions(**_session_conditions(arguments), limit=ROWS_MAX + 1, timeout=TIMEOUT)
    # `page` sorts the rows, and returns the page of them that the browser has asked for.
    return {"sessions": arguments.page(map(_session_json, found[:ROWS_MAX])), "complete": len(found) <= ROWS_MAX}


async def end_sessions(account: Account, arguments: Arguments) -> Json:
    """End the sessions that meet the conditions."""
    conditions = _session_conditions(arguments)
    if not conditions:
        raise invalid("no session was selected", "give a condition, such as user or offline_for")
    count = await account.client.mqtt.end_sessions(**conditions, dry_run=arguments.flag("dry_run"), timeout=TIMEOUT)
    return {"ended": count, "summary": counted(count, "session")}


async def retained(account: Account, arguments: Arguments) -> Json:
    """Return the first retained messages that meet the conditions, and whether those are all."""
    pattern = arguments.text("filter", "") or None
    found = await account.client.mqtt.retained(pattern, user=_user(arguments), limit=ROWS_MAX + 1, timeout=TIMEOUT)
    return {"messages": arguments.page(map(_retained_json, found[:ROWS_MAX])), "complete": len(found) <= ROWS_MAX}


async def clear_retained(account: Account, arguments: Arguments) -> Json:
    """Clear the retained messages that meet the conditions."""
    pattern = arguments.text("filter", "") or None
    user = _user(arguments)
    if pattern is None and user is None:
        raise invalid("no message was selected", "give a filter or a user")
    dry_run = arguments.flag("dry_run")
    count = await account.client.mqtt.clear_retained(pattern, user=user, dry_run=dry_run, timeout=TIMEOUT)
    return {"cleared": count, "summary": counted(count, "retained message")}
