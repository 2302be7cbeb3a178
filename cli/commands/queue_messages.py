"""The subcommands of `quorumlog queue` that find, redrive and remove messages."""

import argparse
import sys
from collections.abc import Callable
from typing import Any

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.managing import losses
from quorumlog.aio.queueing.names import is_work_queue, stored_as
from quorumlog.cli.arguments import ClientCommand, positive, whole
from quorumlog.cli.errors import CommandFailed, UsageError
from quorumlog.cli.filters import add_filter, filter_parts, reader_of, searching
from quorumlog.cli.losses import add_dry_run, check_losses, report_losses
from quorumlog.cli.operating import wait_for
from quorumlog.cli.output import Cell, note, print_json, print_table
from quorumlog.cli.queue_names import look_up
from quorumlog.common.text import printable
from quorumlog.proto.queue_headers import DEAD_ERROR, DEAD_REASON
from quorumlog.records import MessageState, Record
from quorumlog.sync import Client
from quorumlog.tools.forms.records import record_fields, state_fields
from quorumlog.tools.forms.text import counted, shortened, to_json
from quorumlog.tools.operations.queue_names import target_named


def add_message_commands(add: Callable[[str, ClientCommand, str], argparse.ArgumentParser]) -> None:
    """Define them, with a function that adds one subcommand."""
    peek = add("peek", _peek, "show unsettled messages and their state without taking them")
    peek.add_argument("-n", "--limit", type=positive, default=10, help="at most this many (default 10)")
    purge = add("purge", _purge, "drop the messages that are ready")
    purge.add_argument("--retrying", action="store_true", help="also drop the messages that wait for a retry")
    purge.add_argument("--delayed", action="store_true", help="also drop those, and all that are not due yet")
    redrive = add("redrive", _redrive, "move the dead letters of a queue back into it")
    redrive.add_argument("-n", "--limit", type=positive, help="at most this many")
    redrive.add_argument("--rate", type=float, help="at most this many per second")
    redrive.add_argument("--to", metavar="TOPIC", help="send copies to this topic instead")
    add_filter(peek)
    for one in (purge, redrive):
        add_filter(one)
        one.add_argument("--offset", type=whole, action="append", help="only this message of queue peek; repeatable")
        one.add_argument("-p", "--partition", type=whole, action="append", help="of --offset (default 0)")
        add_dry_run(one, "only count the messages")
    retry = add("retry-dead-letter", _retry_dead_letter, "move one dead letter back, out of the queue that holds it")
    retry.add_argument("--to", metavar="QUEUE", help="or topic; required after an AMQP dead-letter exchange")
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


def stored_name(client: Client, arguments: argparse.Namespace, *, anywhere: bool = False) -> str:
    """Return the name that `client.queues` takes."""
    return stored_as(look_up(client, arguments.name, arguments, anywhere=anywhere), arguments.name)


def _peek(client: Client, arguments: argparse.Namespace) -> None:
    name = stored_name(client, arguments, anywhere=True)
    with searching(arguments, reader := reader_of(arguments)) as search:
        records = client.queues.peek(name, limit=arguments.limit, **search)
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


def _selection(arguments: argparse.Namespace) -> dict[str, Any]:
    partition, *others = set(arguments.partition or [0])
    if others or (arguments.partition and not arguments.offset):
        raise UsageError("--partition only says where --offset is", "give one partition, and one or more offsets")
    offsets = arguments.offset and [(partition, offset) for offset in arguments.offset]
    return {"offsets": offsets, "dry_run": arguments.dry_run}


def _report_change(arguments: argparse.Namespace, result: dict[str, Any], text: str, notices: list[str]) -> None:
    if arguments.dry_run:
        result, text = result | {"dry_run": True}, f"dry run: would have {text}"
    report(arguments, result | {"notice": notices[0]} if notices else result, text)
    for notice in notices:
        note(notice)


def _require_found(arguments: argparse.Namespace, count: int) -> None:
    if arguments.offset and not (count or arguments.dry_run):
        hint = "it may be running, or gone; quorumlog queue peek shows partitions, offsets and states"
        raise CommandFailed(f"no such message waits at offset {', '.join(map(str, arguments.offset))}", hint)


def _purge(client: Client, arguments: argparse.Namespace) -> None:
    selection = _selection(arguments)
    selects = bool(filter_parts(arguments) or arguments.offset)
    states = {"retrying": arguments.retrying, "delayed": arguments.delayed}
    queue = look_up(client, arguments.name, arguments)
    notices: list[str] = []
    name = None
    if queue is None or is_work_queue(queue):
        name = stored_as(queue, arguments.name)
        with searching(arguments) as search:
            count = client.queues.purge(name, on_notice=notices.append, **states, **selection, **search)
    elif selects:
        hint = "only a durable queue takes a filter or --offset"
        raise CommandFailed(f"queue {arguments.name!r} is transient or a stream", hint)
    elif arguments.dry_run:
        count = queue.ready
    else:
        count = client.amqp.purge_queue(queue.name, vhost=queue.vhost, timeout=arguments.timeout)
    _require_found(arguments, count)
    text = f"purged {counted(count, 'message')} from {arguments.name}"
    if name is not None and arguments.dry_run and not selects:
        preview = check_losses(client, arguments, losses.purge_queue(name, **states))
        report_losses(arguments, preview, {"purged": count}, f"dry run: would have {text}")
        return
    _report_change(arguments, {"purged": count}, text, notices)
    if name is None or arguments.dry_run or arguments.offset:
        return
    left = client.queues.describe(name, timeout=arguments.timeout)
    see = "for delayed ones add --retrying or --delayed, or see quorumlog delayed and quorumlog cancel"
    if not selects and (left.leased or left.delayed):
        note(f"{left.leased} leased and {left.delayed} delayed messages stay; {see}")
    elif left.leased or (left.delayed and not arguments.delayed):
        note(f"running and delayed messages stay even if they match; {see}")


def _redrive(client: Client, arguments: argparse.Namespace) -> None:
    selection = _selection(arguments)
    queue = look_up(client, arguments.name, arguments)
    to = _target(client, queue, arguments, is_holder=queue is not None and not queue.dead_letters)
    with searching(arguments) as search:
        name = stored_as(queue, arguments.name)
        count = client.queues.redrive(name, limit=arguments.limit, rate=arguments.rate, to=to, **selection, **search)
    _require_found(arguments, count)
    text = f"moved {counted(count, 'dead letter')} to {arguments.to or arguments.name}"
    _report_change(arguments, {"redriven": count}, text, [])


def _target(
    client: Client, queue: QueueActivity | None, arguments: argparse.Namespace, *, is_holder: bool
) -> str | None:
    if not arguments.to:
        return None
    return wait_for(client, target_named, queue, arguments.to, arguments.timeout, is_holder=is_holder)


def _retry_dead_letter(client: Client, arguments: argparse.Namespace) -> None:
    queue = look_up(client, arguments.name, arguments)
    done = client.queues.retry_dead_letter(
        stored_as(queue, arguments.name),
        arguments.offset,
        partition=arguments.partition,
        to=_target(client, queue, arguments, is_holder=True),
        dry_run=arguments.dry_run,
        timeout=arguments.timeout,
    )
    _report_dead_letter(arguments, "retried", done, [])


def _delete_dead_letter(client: Client, arguments: argparse.Namespace) -> None:
    notices: list[str] = []
    done = client.queues.delete_dead_letter(
        stored_name(client, arguments),
        arguments.offset,
        partition=arguments.partition,
        dry_run=arguments.dry_run,
        on_notice=notices.append,
        timeout=arguments.timeout,
    )
    _report_dead_letter(arguments, "deleted", done, notices)


def _report_dead_letter(arguments: argparse.Namespace, verb: str, done: bool, notices: list[str]) -> None:
    what = f"dead letter at offset {arguments.offset} of {arguments.name}"
    if not done:
        raise CommandFailed(f"there is no {what}", "name the dead-letter queue; quorumlog queue peek shows its offsets")
    _report_change(arguments, {verb: True}, f"{verb} the {what}", notices)
