"""The subcommands of `quorumlog queue` that find, redrive and remove messages."""

import argparse
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, cast

from quorumlog.aio.queueing.scan import Match
from quorumlog.cli.arguments import ClientCommand, not_empty, positive, whole
from quorumlog.cli.errors import CommandFailed, UsageError
from quorumlog.cli.filters import add_filter, filter_parts, reader_of, searching
from quorumlog.cli.losses import add_confirm, add_dry_run, report_losses
from quorumlog.cli.operating import perform
from quorumlog.cli.output import Cell, note, print_json, print_table
from quorumlog.common.text import printable
from quorumlog.proto.queue_headers import DEAD_ERROR, DEAD_REASON
from quorumlog.records import MessageState, Record
from quorumlog.schemas.reading import Reader
from quorumlog.sync import Client
from quorumlog.tools.notation.records import record_fields, state_fields
from quorumlog.tools.notation.text import counted, shortened, to_json
from quorumlog.tools.operations.previews import Preview
from quorumlog.tools.operations.queue_messages import (
    Choice,
    delete_dead_letter,
    peek_queue,
    purge_queue,
    redrive_queue,
    retry_dead_letter,
)
from quorumlog.tools.operations.queue_steps import Taken


def add_message_commands(add: Callable[[str, ClientCommand, str], argparse.ArgumentParser]) -> None:
    """Define them, with a function that adds one subcommand."""
    peek = add("peek", _peek, "show unsettled messages and their state without taking them")
    peek.add_argument("-n", "--limit", type=positive, default=10, help="at most this many (default 10)")
    purge = add("purge", _purge, "drop the messages that are ready")
    purge.add_argument("--retrying", action="store_true", help="also drop the messages that wait for a retry")
    purge.add_argument("--delayed", action="store_true", help="also drop those, and all that are not due yet")
    add_confirm(purge)
    redrive = add("redrive", _redrive, "move the dead letters of a queue back into it")
    redrive.add_argument("-n", "--limit", type=positive, help="at most this many")
    redrive.add_argument("--rate", type=float, help="at most this many per second")
    redrive.add_argument("--to", type=not_empty, metavar="TOPIC", help="send copies to this topic instead")
    add_filter(peek)
    for one in (purge, redrive):
        add_filter(one)
        one.add_argument("--offset", type=whole, action="append", help="only this message of queue peek; repeatable")
        one.add_argument("-p", "--partition", type=whole, action="append", help="of --offset (default 0)")
        add_dry_run(one, "only count the messages")
    retry = add("retry-dead-letter", _retry_dead_letter, "move one dead letter back, out of the queue that holds it")
    retry.add_argument(
        "--to", type=not_empty, metavar="QUEUE", help="or topic; required after an AMQP dead-letter exchange"
    )
    for one in (
        retry,
        add("delete-dead-letter", _delete_dead_letter, "drop one dead letter from the queue that holds it"),
    ):
        one.add_argument("offset", type=whole, help="as queue peek shows it")
        one.add_argument("-p", "--partition", type=whole, default=0, help="as queue peek shows it (default 0)")
        add_dry_run(one, "only look for it")


def report(arguments: argparse.Namespace, result: object, text: str) -> None:
    """Print a result as `--output` says."""
    if arguments.output == "json":
        print_json(result)
    else:
        print(printable(text))


@contextmanager
def _choosing(
    arguments: argparse.Namespace, offsets: list[tuple[int, int]] | None = None, reader: Reader | None = None
) -> Iterator[Choice]:
    """Give the messages that the flags choose, and show the progress of their search."""
    with searching(arguments, reader) as search:
        match = {name: value for name, value in search.items() if name in Match.__annotations__}
        yield Choice(cast("Match", match), offsets, search["progress"])


def _peek(client: Client, arguments: argparse.Namespace) -> None:
    reader = reader_of(arguments)
    with _choosing(arguments, reader=reader) as choice:
        records = perform(client, arguments, peek_queue, arguments.name, arguments.vhost, choice, arguments.limit).value
    if arguments.output == "json":
        lines = (to_json(record_fields(reader.shown(record)) | state_fields(record)) + "\n" for record in records)
        sys.stdout.buffer.write("".join(lines).encode())
    else:
        rows, columns = (
            [_cells(reader.shown(one), one.state) for one in records],
            ["partition", "offset", "key", "value"],
        )
        columns += ["reason", "error"] if any(row["reason"] for row in rows) else []
        optional = ("state", "attempt", "next try", "holder", "last error")
        columns += [name for name in optional if any(row.get(name) for row in rows)]
        print_table(columns, [[row.get(name) for name in columns] for row in rows])
    if filter_parts(arguments) and len(records) == arguments.limit:
        note("more may match; raise --limit")


def _cells(record: Record, state: MessageState | None) -> dict[str, Cell]:
    headers = dict(record.headers)
    cells: dict[str, Cell] = {
        "partition": record.partition,
        "offset": record.offset,
        "key": shortened(record.key),
        "value": shortened(record.value),
        "reason": shortened(headers.get(DEAD_REASON)),
        "error": shortened(headers.get(DEAD_ERROR)),
    }
    if state is None or (cells["reason"] and (state.status, state.attempt) == ("waiting", 1)):
        return cells  # a dead letter that no worker has touched
    return cells | {
        "state": state.status,
        "attempt": state.attempt,
        "next try": state.next_try.astimezone().isoformat(" ", "seconds") if state.next_try else None,
        "holder": state.holder,
        "last error": shortened((state.error or "").partition("\nTraceback")[0].encode()),
    }


def _offsets(arguments: argparse.Namespace) -> list[tuple[int, int]] | None:
    partition, *others = set(arguments.partition or [0])
    if others or (arguments.partition and not arguments.offset):
        raise UsageError("--partition only says where --offset is", "give one partition, and one or more offsets")
    return [(partition, offset) for offset in arguments.offset] if arguments.offset else None


def _report_change(
    arguments: argparse.Namespace, fields: dict[str, Any], text: str, taken: Taken, preview: Preview | None = None
) -> None:
    if taken.notice:
        fields = fields | {"notice": taken.notice}
    report_losses(arguments, preview, fields, f"dry run: would have {text}" if arguments.dry_run else text)
    if taken.notice:
        note(taken.notice)


def _require_found(arguments: argparse.Namespace, taken: Taken) -> None:
    if arguments.offset and not (taken.count or arguments.dry_run):
        hint = "it may be running, or gone; quorumlog queue peek shows partitions, offsets and states"
        raise CommandFailed(f"no such message waits at offset {', '.join(map(str, arguments.offset))}", hint)


def _purge(client: Client, arguments: argparse.Namespace) -> None:
    with _choosing(arguments, _offsets(arguments)) as choice:
        result = perform(
            client,
            arguments,
            purge_queue,
            arguments.name,
            arguments.vhost,
            choice,
            retrying=arguments.retrying,
            delayed=arguments.delayed,
        )
    taken = result.value.taken
    _require_found(arguments, taken)
    text = f"purged {counted(taken.count, 'message')} from {arguments.name}"
    _report_change(arguments, {"purged": taken.count}, text, taken, result.preview)
    if staying := result.value.staying:
        note(f"{staying}; to drop more, add --retrying or --delayed, or see quorumlog delayed and quorumlog cancel")


def _redrive(client: Client, arguments: argparse.Namespace) -> None:
    with _choosing(arguments, _offsets(arguments)) as choice:
        taken = perform(
            client,
            arguments,
            redrive_queue,
            arguments.name,
            arguments.vhost,
            choice,
            to=arguments.to,
            limit=arguments.limit,
            rate=arguments.rate,
        ).value
    _require_found(arguments, taken)
    text = f"moved {counted(taken.count, 'dead letter')} to {arguments.to or arguments.name}"
    _report_change(arguments, {"redriven": taken.count}, text, taken)


def _retry_dead_letter(client: Client, arguments: argparse.Namespace) -> None:
    place = {"partition": arguments.partition, "offset": arguments.offset}
    result = perform(client, arguments, retry_dead_letter, arguments.name, arguments.vhost, **place, to=arguments.to)
    _report_dead_letter(arguments, "retried", result.value)


def _delete_dead_letter(client: Client, arguments: argparse.Namespace) -> None:
    place = {"partition": arguments.partition, "offset": arguments.offset}
    result = perform(client, arguments, delete_dead_letter, arguments.name, arguments.vhost, **place)
    _report_dead_letter(arguments, "deleted", result.value)


def _report_dead_letter(arguments: argparse.Namespace, verb: str, taken: Taken) -> None:
    what = f"dead letter at offset {arguments.offset} of {arguments.name}"
    if not taken.count:
        raise CommandFailed(f"there is no {what}", "name the dead-letter queue; quorumlog queue peek shows its offsets")
    _report_change(arguments, {verb: not arguments.dry_run}, f"{verb} the {what}", taken)
