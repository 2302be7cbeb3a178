"""Arguments that several commands share, and parsers for their values."""

import argparse
import contextlib
import os
import random
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Any, override

from quorumlog.aio.client import bootstrap_addresses, tls_of
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.rpc.tls import VARIABLE
from quorumlog.cli.errors import UsageError
from quorumlog.cli.login import add_login
from quorumlog.cli.parser import utf8
from quorumlog.cli.waiting import Waiting
from quorumlog.common.numbers import parse_positive_duration, parse_positive_period, parse_whole
from quorumlog.common.paths import path_argument
from quorumlog.common.units import parse_size
from quorumlog.sync import Client, connect
from quorumlog.tools.notation.positions import parse_deletion_position, parse_position, parse_time

CONNECT_SECONDS = 10.0
CLIENT_ID = "quorumlog-cli"


def not_empty(text: str) -> str:
    """Refuse an empty argument, as from a variable that is not set, where leaving it out would mean something else."""
    if not text:
        raise argparse.ArgumentTypeError("it is empty")
    return utf8(text)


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


def add_allow_open(parser: argparse.ArgumentParser) -> None:
    """Add `--allow-open`, for commands that copy records from another cluster."""
    about = "even if the records' cluster demanded a login or permissions, and this one does not"
    parser.add_argument("--allow-open", action="store_true", help=about)


class _Timeout(argparse.Action):
    """An explicit `--timeout` limits the whole command. The default limits each request, because moves take hours."""

    @override
    def __call__(self, _: argparse.ArgumentParser, arguments: argparse.Namespace, seconds: Any, *__: object) -> None:
        arguments.timeout, arguments.deadline = seconds, Deadline(seconds)


def add_common(parser: argparse.ArgumentParser, *, waits: bool = False) -> None:
    """Add the options of every command that calls the cluster. `waits`: it polls until done, or until `deadline`."""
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
    """Connect with `-b` and `--timeout`, and report on standard error why calls are waiting.

    Raises like `quorumlog.connect`, but at once if nothing listens at any address.
    """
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


def argument_type[T](parse: Callable[[str], T]) -> Callable[[str], T]:
    """Adapt a parser to argparse, which would hide the message of a ValueError."""

    def convert(text: str) -> T:
        try:
            return parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return convert


duration = argument_type(parse_positive_duration)
period = argument_type(parse_positive_period)
byte_size = argument_type(parse_size)
position = argument_type(parse_position)
deletion_position = argument_type(parse_deletion_position)
positive = argument_type(partial(parse_whole, least=1))
whole = argument_type(partial(parse_whole, least=0))
positive_32 = argument_type(partial(parse_whole, least=1, end=1 << 32))
whole_32 = argument_type(partial(parse_whole, least=0, end=1 << 32))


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


def moment(text: str) -> float:
    """Return the Unix time that an ISO 8601 or Unix time names."""
    with contextlib.suppress(ValueError):
        if (seconds := parse_time(text.removeprefix("@"))) >= 1e9:  # a small number is a delay or a time of day
            return seconds
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a date and time: write 2030-01-31T09:00 (local), 2030-01-31T09:00Z, or Unix time in seconds"
    )
