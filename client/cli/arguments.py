"""Arguments that several commands share, and how what users write is read."""

import argparse
import contextlib
import os
import random
import re
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal

from quorumlog.aio.client import bootstrap_addresses, tls_of
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.rpc.tls import VARIABLE
from quorumlog.cli.errors import UsageError
from quorumlog.cli.login import add_login
from quorumlog.cli.parser import utf8
from quorumlog.cli.waiting import Waiting
from quorumlog.proto.paths import path_argument
from quorumlog.proto.units import UnitInvalid, parse_duration, parse_size
from quorumlog.sync import Client, connect
from quorumlog.util.clock import wall_seconds

CONNECT_SECONDS = 10.0
CLIENT_ID = "quorumlog-cli"

# As Unix times these digits would all fall in 1970, which is never what was meant.
_DATE = re.compile(r"(\d{8}|\d{4}-\d\d-\d\d|\d{4}-?W\d\d(-?\d)?)([Tt _].+)?")
_YEAR_OR_MONTH = re.compile(r"(19|20)\d\d(\.?\d\d)?")


def add_bootstrap(parser: argparse.ArgumentParser) -> None:
    """Add `-b`, `--tls` and the login."""
    parser.add_argument(
        "-b",
        "--bootstrap",
        metavar="HOST:PORT[,...]",
        help="address of one or more nodes (default: $QUORUMLOG_BOOTSTRAP, else localhost:7070)",
    )
    parser.add_argument(
        "--tls",
        type=path_argument,
        default=os.environ.get(VARIABLE) or None,
        metavar="FOLDER",
        help=f"folder with ca.crt, tls.crt and tls.key from `quorumlog cert` (default: ${VARIABLE}, else no TLS)",
    )
    add_login(parser)


def add_output(parser: argparse.ArgumentParser) -> None:
    """Add `--output`."""
    parser.add_argument("--output", choices=("table", "json"), default="table", help="output format (default table)")


class _Timeout(argparse.Action):
    """One that is given is for the whole command, from now on. The default is for each answer: moves take hours."""

    def __call__(self, _: argparse.ArgumentParser, arguments: argparse.Namespace, seconds: Any, *__: object) -> None:
        arguments.timeout, arguments.deadline = seconds, Deadline(seconds)


def add_common(parser: argparse.ArgumentParser, *, waits: bool = False) -> None:
    """Add what every command that asks the cluster has. `waits`: it asks until something is done, or its `deadline`."""
    add_bootstrap(parser)
    add_output(parser)
    default = ": 30s per request, no overall limit" if waits else " 30s"
    parser.add_argument(
        "--timeout",
        action=_Timeout,
        type=duration,
        default=30.0,
        metavar="DURATION",
        help=f"fail after this long (default{default})",
    )
    parser.set_defaults(deadline=Deadline(None))


ClientCommand = Callable[[Client, argparse.Namespace], None]


def with_client(command: ClientCommand) -> Callable[[argparse.Namespace], int]:
    """Return a subcommand's `run`, which calls `command` with an open client."""

    def run(arguments: argparse.Namespace) -> int:
        with open_client(arguments) as client:
            command(client, arguments)
        return 0

    return run


def open_client(arguments: argparse.Namespace) -> Client:
    """Connect as `-b` and `--timeout` say, and tell on standard error what calls wait for; raises as
    `quorumlog.connect`, and without patience where nothing listens at any address."""
    timeout = min(CONNECT_SECONDS, getattr(arguments, "timeout", CONNECT_SECONDS))
    return connect(arguments.bootstrap, tls=arguments.tls, client_id=CLIENT_ID, timeout=timeout, on_waiting=Waiting())


@contextlib.asynccontextmanager
async def open_cluster(arguments: argparse.Namespace) -> AsyncIterator[Cluster]:
    """Like `open_client`, for commands whose calls are not part of the client."""
    addresses, tls = bootstrap_addresses(arguments.bootstrap), tls_of(arguments.bootstrap, arguments.tls)
    cluster = Cluster(addresses, CLIENT_ID, random.Random(), on_waiting=Waiting(), tls=tls)
    try:
        await cluster.connect(min(CONNECT_SECONDS, arguments.timeout))
        yield cluster
    finally:
        await cluster.close()


def duration(text: str) -> float:
    """Return a duration above 0, in seconds: `90`, `250ms`, `1h30m`."""
    try:
        value = parse_duration(text)
    except UnitInvalid as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not value:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration above 0")
    return value


def byte_size(text: str) -> int:
    """Return a size in bytes: `100`, `512MiB`."""
    try:
        return parse_size(text)
    except UnitInvalid as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def positive(text: str) -> int:
    """Return a whole number of at least 1."""
    return _whole(text, 1)


def whole(text: str) -> int:
    """Return a whole number of at least 0."""
    return _whole(text, 0)


def positive_32(text: str) -> int:
    """Return a whole number of at least 1 that travels in 32 bits."""
    return _whole(text, 1, 1 << 32)


def whole_32(text: str) -> int:
    """Return a whole number of at least 0 that travels in 32 bits."""
    return _whole(text, 0, 1 << 32)


def _whole(text: str, least: int, end: int | None = None) -> int:
    try:
        value = int(text)
    except ValueError:
        value = least - 1
    if value < least:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number of at least {least}")
    if end is not None and value >= end:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number below {end}")
    return value


def pair(given: str) -> tuple[str, str]:
    """Return (key, value) of `key=value`."""
    key, equals, value = utf8(given).partition("=")
    if not equals or not key:
        raise argparse.ArgumentTypeError(f"{given!r} is not key=value")
    return key, value


def pairs(option: str, given: Sequence[tuple[str, str]] | None) -> dict[str, str]:
    """Return repeated `key=value` as a mapping.

    Raises:
        UsageError: a key is given twice.
    """
    result: dict[str, str] = {}
    for key, value in given or ():
        if key in result:
            raise UsageError(f"{option} gives {key} twice: {result[key]} and {value}", "give it once")
        result[key] = value
    return result


@dataclass(frozen=True, slots=True)
class Position:
    """A position in a log as the user wrote it: exactly one of the three is given. `time` is seconds since 1970-01-01
    UTC."""

    word: Literal["earliest", "latest"] | None = None
    offset: int | None = None
    time: float | None = None


def position(text: str) -> Position:
    """Return the position that `start`, `end`, an offset or `@TIME` names; TIME is Unix time, ISO 8601, `now`, or
    a time ago such as `-1h`."""
    if text in ("start", "earliest", "beginning"):
        return Position(word="earliest")
    if text in ("end", "latest"):
        return Position(word="latest")
    if text.startswith("@"):
        return Position(time=_time(text[1:]))
    if text.isdecimal():
        return Position(offset=_whole(text, 0, 1 << 63))
    raise argparse.ArgumentTypeError(f"{text!r} is not start, end, an offset or @TIME")


def moment(text: str) -> float:
    """Return the Unix time that an ISO 8601 or Unix time names."""
    with contextlib.suppress(argparse.ArgumentTypeError):
        if (seconds := _time(text.removeprefix("@"))) >= 1e9:  # a small number is a delay or a time of day
            return seconds
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a date and time: write 2030-01-31T09:00 (local), 2030-01-31T09:00Z, or Unix time in seconds"
    )


def _time(text: str) -> float:
    if text == "now":
        return wall_seconds()
    if text.startswith("-"):
        return max(0.0, wall_seconds() - duration(text[1:]))
    with contextlib.suppress(ValueError, OverflowError):
        if _DATE.fullmatch(text):
            return datetime.fromisoformat(text).timestamp()
        if not _YEAR_OR_MONTH.fullmatch(text) and 0 <= float(text) < 1e11:
            return float(text)
    raise argparse.ArgumentTypeError(
        f"'@{text}' is not a time: write @-1h, @2026-01-31, @2026-01-31T12:00:00Z, "
        "or Unix time in seconds (not milliseconds)"
    )
