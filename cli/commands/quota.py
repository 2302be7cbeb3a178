"""`quorumlog quota` and `quorumlog limit`."""

import argparse
from collections.abc import Callable, Iterable
from dataclasses import asdict
from functools import partial
from typing import Any

from quorumlog.aio.managing.quotas import Amount, Quota, TeamLimit
from quorumlog.cli.arguments import add_common, argument_type, open_client
from quorumlog.cli.errors import UsageError
from quorumlog.cli.losses import add_dry_run
from quorumlog.cli.operating import perform
from quorumlog.cli.output import Cell, note, print_json, print_table
from quorumlog.cli.parser import utf8
from quorumlog.common.units import exact_size, size_beside
from quorumlog.proto.quotas import (
    CONNECTIONS,
    DEFAULT_LIMITS,
    RATES,
    REQUESTS,
    SCOPE_FLAGS,
    STORED_BYTES,
    TEAM_LIMITS,
    UNLIMITED,
)
from quorumlog.tools.notation.amounts import parse_amount
from quorumlog.tools.operations.quotas import delete_quota, set_limits, set_quota


def quota(parser: argparse.ArgumentParser) -> None:
    """Limit how fast each user may produce, fetch and send requests."""
    add = partial(_add_command, parser.add_subparsers(title="commands", metavar="COMMAND", required=True))
    add("list", "list the quotas", _list_quotas)
    setting = add("set", "set a user's rates, per second and node", _set_quota)
    deleting = add("delete", "remove a user's rates, so that the default applies", _delete_quota)
    add_dry_run(deleting, "only list the rates that it has")
    for one in setting, deleting:
        whose = one.add_mutually_exclusive_group(required=True)
        whose.add_argument("name", nargs="?", type=_user, help="the user; ANONYMOUS for clients that do not log in")
        whose.add_argument("--default", action="store_true", help="the quota of each user who has no rate of that kind")
    for name in RATES:
        example = "500" if name == REQUESTS else "10MB"
        text = f"per second, such as {example}, or 'unlimited'"
        setting.add_argument(_flag(name), type=_amount(name), metavar="RATE", help=text)
        deleting.add_argument(_flag(name), action="store_true", help="remove only this rate")


def limit(parser: argparse.ArgumentParser) -> None:
    """Limit what the cluster or one team may have, such as partitions, queues, stored bytes and connections."""
    add = partial(_add_command, parser.add_subparsers(title="commands", metavar="COMMAND", required=True))
    listing = add("list", "list the limits with the current counts", lambda given: _list_limits(given, given.teams))
    listing.add_argument("--teams", action="store_true", help="those of prefixes, virtual hosts and users")
    setting = add("set", "change limits", _set_limits)
    setting.add_argument("--defaults", action="store_true", help="set all other limits to those of a new cluster")
    for name, default in DEFAULT_LIMITS.items():
        where = "each partition" if name == "producers" else "the cluster"
        where += ", prefix or virtual host" if name in TEAM_LIMITS["prefix"] else ""
        text = (
            f"the most in {where}, or 'unlimited' (a new cluster has {'no limit' if default == UNLIMITED else default})"
        )
        setting.add_argument(_flag(name), type=_amount(name), metavar="N", help=text)
    text = "the most in a prefix or virtual host, before replication, such as 10GB, or 'unlimited'"
    setting.add_argument(_flag(STORED_BYTES), type=_amount(STORED_BYTES), metavar="SIZE", help=text)
    text = "the most of a user to each node, or 'unlimited'"
    setting.add_argument(_flag(CONNECTIONS), type=_amount(CONNECTIONS), metavar="N", help=text)
    deleting = add("delete", "remove the limits of a prefix, virtual host or user", _delete_limits)
    for one in setting, deleting:
        add_dry_run(one, "only list the present limits and counts; a limit deletes nothing")
        whose = one.add_mutually_exclusive_group(required=one is deleting)
        for scope, parse, text in (
            ("prefix", utf8, "for the topics and queues whose names begin so"),
            ("vhost", utf8, "for an AMQP virtual host"),
            ("user", _user, "for a user; ANONYMOUS for clients that do not log in"),
        ):
            whose.add_argument(SCOPE_FLAGS[scope], dest=f"team_{scope}", type=parse, metavar="NAME", help=text)


def _add_command(commands: Any, name: str, what: str, run: object) -> argparse.ArgumentParser:
    one: argparse.ArgumentParser = commands.add_parser(name, help=what, description=f"{what.capitalize()}.")
    add_common(one)
    one.set_defaults(run=run)
    return one


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def _user(text: str) -> str:
    if not (name := utf8(text).removeprefix("User:")):
        raise argparse.ArgumentTypeError("the user name is empty; for the default quota, use --default")
    return name


def _amount(name: str) -> Callable[[str], Amount]:
    return argument_type(partial(parse_amount, name))


def _given(arguments: argparse.Namespace, names: Iterable[str]) -> dict[str, Amount]:
    return {name: value for name in names if (value := getattr(arguments, name))}


def _list_quotas(arguments: argparse.Namespace) -> int:
    with open_client(arguments) as client:
        return _print_quotas(arguments, client.quotas.list(timeout=arguments.timeout))


def _set_quota(arguments: argparse.Namespace) -> int:
    if not (rates := _given(arguments, RATES)):
        raise UsageError("no rate was given", "add --produce-bytes, --fetch-bytes or --requests")
    with open_client(arguments) as client:
        perform(client, arguments, set_quota, arguments.name, rates)
        quotas = client.quotas.list(timeout=arguments.timeout)
    return _print_quotas(arguments, [one for one in quotas if one.user in (None, arguments.name)])


def _delete_quota(arguments: argparse.Namespace) -> int:
    with open_client(arguments) as client:
        present = perform(client, arguments, delete_quota, arguments.name, _given(arguments, RATES)).value
        if arguments.dry_run:
            note("dry run: nothing was changed; these are its present rates")
            return _print_quotas(arguments, [present] if present else [])
        return _print_quotas(arguments, client.quotas.list(timeout=arguments.timeout))


def _print_quotas(arguments: argparse.Namespace, quotas: list[Quota]) -> int:
    if arguments.output == "json":
        print_json(list(map(asdict, quotas)))
    else:
        rows = [
            [one.user or "<default>", _size(one.produce_bytes), _size(one.fetch_bytes), one.requests] for one in quotas
        ]
        print_table(["USER", "PRODUCE/S", "FETCH/S", "REQUESTS/S"], rows)
    return 0


def _size(rate: Amount | None) -> Cell:
    return exact_size(rate) if isinstance(rate, int) else rate


def _team(arguments: argparse.Namespace) -> dict[str, Any]:
    return {scope: name for scope in TEAM_LIMITS if (name := getattr(arguments, f"team_{scope}")) is not None}


def _list_limits(arguments: argparse.Namespace, only_teams: bool = False) -> int:
    with open_client(arguments) as client:
        limits = [] if only_teams else client.limits.list(timeout=arguments.timeout)
        teams = client.limits.teams(timeout=arguments.timeout)
    if arguments.output == "json":
        print_json([asdict(one) for one in (teams if only_teams else limits)])
    elif only_teams:
        print_table(["SCOPE", "TEAM", "LIMIT", "MAXIMUM", "COUNT"], list(map(_team_row, teams)))
    else:
        print_table(["LIMIT", "MAXIMUM", "COUNT"], [[one.name, one.maximum, one.count] for one in limits])
        if teams:
            note("teams have limits too: see quorumlog limit list --teams")
    return 0


def _team_row(one: TeamLimit) -> list[Cell]:
    if one.name == STORED_BYTES:
        return [one.scope, one.team, one.name, exact_size(one.maximum), size_beside(one.count, one.maximum)]
    return [one.scope, one.team, one.name, one.maximum, one.count]


def _set_limits(arguments: argparse.Namespace) -> int:
    team, given = _team(arguments), _given(arguments, (*DEFAULT_LIMITS, STORED_BYTES, CONNECTIONS))
    scope = next(iter(team), "")
    if team and arguments.defaults:
        raise UsageError("only the cluster has default limits", "leave out --defaults")
    if wrong := [name for name in given if name not in TEAM_LIMITS.get(scope, DEFAULT_LIMITS)]:
        flags = " or ".join(SCOPE_FLAGS[one] for one, names in TEAM_LIMITS.items() if wrong[0] in names)
        hint = f"use it with {flags}" if flags else f"leave out {SCOPE_FLAGS[scope]}"
        raise UsageError(f"{_flag(wrong[0])} is no limit of a {scope or 'cluster'}", hint)
    limits: dict[str, Any] = {**(DEFAULT_LIMITS if arguments.defaults else {}), **given}
    if not limits:
        some = ", ".join(map(_flag, TEAM_LIMITS[scope])) if team else "--topics 500, or --defaults"
        raise UsageError("no limit was given", f"add one such as {some}")
    with open_client(arguments) as client:
        perform(client, arguments, set_limits, team, limits)
    if arguments.dry_run:
        return _preview_limits(arguments, only_teams=bool(team))
    return _list_limits(arguments, bool(team))


def _preview_limits(arguments: argparse.Namespace, *, only_teams: bool) -> int:
    note("dry run: nothing was changed. A limit below its count refuses more, and deletes nothing")
    return _list_limits(arguments, only_teams)


def _delete_limits(arguments: argparse.Namespace) -> int:
    if arguments.dry_run:
        return _preview_limits(arguments, only_teams=True)
    with open_client(arguments) as client:
        client.limits.delete(timeout=arguments.timeout, **_team(arguments))
    return _list_limits(arguments, only_teams=True)
