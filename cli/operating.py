"""Runs the operations of `tools/operations/` for a command."""

import argparse
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.client import Client as AsyncClient
from quorumlog.cli.losses import CONFIRM_OPTION, showing_refusal
from quorumlog.cli.output import note, note_unknown
from quorumlog.sync import Client
from quorumlog.tools.operations.action import Guard, Result


def guard_of(arguments: argparse.Namespace) -> Guard:
    """Read `--timeout`, `--dry-run` and `--confirm`, of which a command may lack any."""
    return Guard(
        timeout=getattr(arguments, "timeout", DEFAULT_TIMEOUT),
        dry_run=getattr(arguments, "dry_run", False),
        confirm=getattr(arguments, "confirm", None),
        confirm_option=CONFIRM_OPTION,
    )


def perform[**P, T](
    client: Client,
    arguments: argparse.Namespace,
    operation: Callable[Concatenate[AsyncClient, Guard, P], Coroutine[Any, Any, Result[T]]],
    /,
    *args: P.args,
    **kwargs: P.kwargs,
) -> Result[T]:
    """Run an operation, and print its warnings, notes and unknowns on standard error."""
    with showing_refusal(arguments):
        result = wait_for(client, operation, guard_of(arguments), *args, **kwargs)
    for warning in result.warnings:
        note(f"warning: {warning}")
    for text in result.notes:
        note(text)
    note_unknown(result.unknown)
    return result


def wait_for[**P, T](
    client: Client,
    function: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
    /,
    *args: P.args,
    **kwargs: P.kwargs,
) -> T:
    """Call a function that takes the asyncio client, with the one behind a blocking client."""
    session = client._session
    return session.call(function(session.client, *args, **kwargs))
