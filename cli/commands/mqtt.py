"""`quorumlog mqtt`: lists and ends MQTT sessions, and lists and clears retained messages."""

import argparse
from collections.abc import Callable
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Any, Final

from quorumlog.aio.managing.mqtt import MqttSession, RetainedMessage
from quorumlog.cli.arguments import add_common, argument_type, duration, not_empty, period, with_client
from quorumlog.cli.errors import UsageError
from quorumlog.cli.losses import add_confirm, add_dry_run, report_losses
from quorumlog.cli.operating import perform
from quorumlog.cli.output import Cell, print_json, print_table
from quorumlog.cli.parser import utf8
from quorumlog.common.numbers import parse_whole
from quorumlog.common.text import and_more, size
from quorumlog.common.units import in_words
from quorumlog.proto.quotas import ANONYMOUS
from quorumlog.sync import Client
from quorumlog.tools.notation.mqtt import parse_user, payload_text, retained_json
from quorumlog.tools.notation.text import counted
from quorumlog.tools.operations.mqtt import clear_retained, end_sessions
from quorumlog.util.clock import wall_seconds

FILTERS_SHOWN: Final = 3
YEAR_9999: Final = 253_370_764_800
"""As a Unix time. Later times are shown as this one."""


def mqtt(parser: argparse.ArgumentParser) -> None:
    """List and end MQTT sessions, and list and clear retained messages."""
    subcommands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    sessions = _add_subcommand(subcommands, "sessions", "list sessions, online and offline", _list_sessions)
    end = _add_subcommand(
        subcommands, "end", "end sessions: close their connections, send their wills, drop their backlogs", _end
    )
    for one in sessions, end:
        _add_session_conditions(one, deletes=one is end)
    end.add_argument("--all", action="store_true", help="end every session; needed if no condition is given")

    what = "list and clear retained messages"
    retained = subcommands.add_parser("retained", help=what, description=f"{what.capitalize()}.")
    retained_subcommands = retained.add_subparsers(title="commands", metavar="COMMAND", required=True)
    listing = _add_subcommand(retained_subcommands, "list", "list retained messages", _list_retained)
    clear = _add_subcommand(
        retained_subcommands, "clear", "clear retained messages; subscribers get an empty message for each", _clear
    )
    for one in listing, clear:
        one.add_argument("filter", nargs="?", type=not_empty, help="a topic, or a filter such as 'devices/7/#'")
        _add_user(one, f"only those that this user has published; {ANONYMOUS} for those without a known user")

    for one in sessions, listing:
        count = argument_type(lambda text: parse_whole(text, least=1))
        one.add_argument("--limit", type=count, metavar="N", help="only the first N")
    for one in end, clear:
        add_dry_run(one, "only count them")
        add_confirm(one)


def _add_subcommand(
    subcommands: Any, name: str, what: str, run: Callable[[Client, argparse.Namespace], None]
) -> argparse.ArgumentParser:
    subcommand: argparse.ArgumentParser = subcommands.add_parser(name, help=what, description=f"{what.capitalize()}.")
    add_common(subcommand)
    subcommand.set_defaults(run=with_client(run))
    return subcommand


def _add_user(parser: argparse.ArgumentParser, what: str) -> None:
    user = argument_type(lambda text: parse_user(utf8(text)))
    parser.add_argument("--for-user", type=user, metavar="NAME", help=what)


def _add_session_conditions(parser: argparse.ArgumentParser, *, deletes: bool) -> None:
    _add_user(parser, f"only this user's; {ANONYMOUS} for clients without a login")
    parser.add_argument("--client-id", type=not_empty, metavar="ID", help="only those with this client id")
    parser.add_argument("--prefix", type=not_empty, metavar="TEXT", help="only those whose client id begins so")
    parser.add_argument("--filter", type=not_empty, help="only those that have subscribed to exactly this filter")
    presence = parser.add_mutually_exclusive_group()
    presence.add_argument("--online", action="store_true", help="only those that are connected")
    presence.add_argument("--offline", action="store_true", help="only those that are not")
    presence.add_argument(
        "--offline-for",
        type=period if deletes else duration,
        metavar="PERIOD" if deletes else "DURATION",
        help="only those away for this long",
    )


def _session_conditions(arguments: argparse.Namespace) -> dict[str, Any]:
    """The arguments for `client.mqtt` that were given."""
    conditions = {
        "user": arguments.for_user,
        "client_id": arguments.client_id,
        "prefix": arguments.prefix,
        "filter": arguments.filter,
        "online": arguments.online if arguments.online or arguments.offline else None,
        "offline_for": arguments.offline_for,
    }
    return {name: value for name, value in conditions.items() if value is not None}


def _list_sessions(client: Client, arguments: argparse.Namespace) -> None:
    found = client.mqtt.sessions(**_session_conditions(arguments), limit=arguments.limit, timeout=arguments.timeout)
    if arguments.output == "json":
        print_json(list(map(asdict, found)))
    else:
        header = "user", "client id", "node", "offline since", "expires", "backlog", "filters"
        print_table(header, list(map(_session_row, found)))


def _session_row(session: MqttSession) -> list[Cell]:
    filters = " ".join(session.filters[:FILTERS_SHOWN]) + and_more(session.filter_count - FILTERS_SHOWN)
    if session.expiry_seconds is None:
        expires = "never"
    elif session.offline_since is None:
        expires = f"{session.expiry_seconds} s after it leaves"
    elif session.offline_since + session.expiry_seconds <= wall_seconds():
        expires = "once it is owed nothing"
    else:
        expires = _iso_time(session.offline_since + session.expiry_seconds)
    offline_since = _iso_time(session.offline_since)
    return [
        session.user or ANONYMOUS,
        session.client_id,
        session.node,
        offline_since,
        expires,
        session.backlog,
        filters,
    ]


def _iso_time(unix_seconds: float | None) -> str:
    if unix_seconds is None:
        return ""
    return datetime.fromtimestamp(min(unix_seconds, YEAR_9999), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _end(client: Client, arguments: argparse.Namespace) -> None:
    conditions = _session_conditions(arguments)
    if not (conditions or arguments.all):
        raise UsageError("no session was selected", "add a condition such as --for-user or --offline-for, or --all")
    result = perform(client, arguments, end_sessions, conditions, everything=arguments.all)
    count = result.value.count
    offline_for = arguments.offline_for
    away = f", offline for at least {in_words(offline_for.total_seconds())}" if offline_for else ""
    text = f"{'would end' if arguments.dry_run else 'ended'} {counted(count, 'session')}{away}"
    report_losses(arguments, result.preview, {"ended": count, "dry_run": arguments.dry_run}, text)


def _list_retained(client: Client, arguments: argparse.Namespace) -> None:
    user = arguments.for_user
    found = client.mqtt.retained(arguments.filter, user=user, limit=arguments.limit, timeout=arguments.timeout)
    if arguments.output == "json":
        print_json(list(map(retained_json, found)))
    else:
        print_table(("topic", "user", "qos", "size", "expires", "payload"), list(map(_retained_row, found)))


def _retained_row(message: RetainedMessage) -> list[Cell]:
    expires = _iso_time(message.expires)
    return [message.topic, message.user, message.qos, size(message.size_bytes), expires, payload_text(message)]


def _clear(client: Client, arguments: argparse.Namespace) -> None:
    user = arguments.for_user
    if arguments.filter is None and user is None:
        raise UsageError("no message was selected", "add a filter such as 'devices/7/#', or --for-user")
    result = perform(client, arguments, clear_retained, arguments.filter, user)
    count = result.value.count
    text = f"{'would clear' if arguments.dry_run else 'cleared'} {counted(count, 'retained message')}"
    report_losses(arguments, result.preview, {"cleared": count, "dry_run": arguments.dry_run}, text)
