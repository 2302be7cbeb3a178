"""`quorumlog archive run`."""

import argparse
import asyncio
import signal
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any

from quorumlog.archive.names import table_folder
from quorumlog.cli.archive.place import add_connection, add_place, open_source, store_of, topic_name
from quorumlog.cli.arguments import argument_type, duration
from quorumlog.cli.errors import FAILED, CommandFailed, ExtraMissing, UsageError, describe
from quorumlog.cli.losses import add_dry_run
from quorumlog.cli.output import ServiceProgress, note
from quorumlog.common.units import in_words, parse_period, parse_size
from quorumlog.errors import QuorumlogError
from quorumlog.tools.archiver.backlog import FileLimits
from quorumlog.tools.archiver.copier import Totals
from quorumlog.tools.archiver.duty import FAILURES_SHOWN, Failure, FailureLog
from quorumlog.tools.archiver.iceberg.keeper import is_installed
from quorumlog.tools.archiver.identity import Identity, choose_identity, store_identity
from quorumlog.tools.archiver.preview import count_in_cluster, count_in_files
from quorumlog.tools.archiver.protection import store_protection
from quorumlog.tools.archiver.run import PAUSE_SECONDS, ArchiveRun, Options
from quorumlog.tools.notation.text import counted
from quorumlog.util.signals import handling_async
from quorumlog.util.threads import in_thread

STOP_SECONDS = 10.0
"""For how long a run that is told to stop goes on storing. What is left then stays in the cluster."""
PROGRESS_SECONDS = 0.5
FILE_BYTES_MAX = 1 << 30


def add_run(verbs: Any) -> None:
    """Add the subcommand."""
    parser = verbs.add_parser(
        "run",
        help="copy topics to Parquet files, each committed record once; continues where the files end",
        description="Copy topics to Parquet files, each committed record once. It continues where the files end, waits "
        "out failures of nodes and of the store, and two may run at once. On SIGTERM it stores what waits, for up to "
        f"{STOP_SECONDS:g} s, and exits with 0. It exits with 1 when all partitions have stopped. "
        "Compacted topics, and topics that belong to a queue, are refused.",
    )
    add_place(parser)
    add = parser.add_argument
    add("topics", type=topic_name, nargs="+", metavar="topic", help="topics to archive")
    add(
        "--local",
        type=argument_type(parse_period),
        metavar="PERIOD",
        help="turn the topics' retention off, and delete records from the cluster that are archived and this old; "
        "those that a queue, a group or another archive still needs stay (default: only copy)",
    )
    add(
        "--keep",
        type=argument_type(parse_period),
        metavar="PERIOD",
        help="delete files whose records are all this old, except each partition's newest (default: keep all)",
    )
    add(
        "--iceberg",
        action="store_true",
        help="give each topic an Iceberg table, PLACE/.~iceberg/TOPIC, so that a query by time opens few files; "
        "from then on every archiver keeps it current",
    )
    add("--until-idle", action="store_true", help="store what the topics hold now, trim, expire, and exit")
    add(
        "--file-size",
        type=argument_type(_file_size),
        default="64MB",
        metavar="SIZE",
        help="write a partition's next file when this much waits; the archiver needs about five times that in memory "
        "(default 64MB)",
    )
    add(
        "--file-age",
        type=duration,
        default="1h",
        metavar="DURATION",
        help="or when its oldest record has waited this long, or a quarter of the topic's retention (default 1h)",
    )
    add_dry_run(parser, "count what is old enough for --local and --keep, and change nothing")
    add_connection(parser)
    parser.set_defaults(run=lambda arguments: asyncio.run(_until_stopped(arguments)))


def _file_size(text: str) -> int:
    size_bytes = parse_size(text)
    if not 0 < size_bytes <= FILE_BYTES_MAX:
        raise ValueError(f"{text!r} is not a size between 1 byte and 1GiB")
    return size_bytes


def _milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * 1000)


async def _until_stopped(arguments: argparse.Namespace) -> int:
    """Archive and show the progress, until the run ends or SIGTERM stops it. Returns the exit code."""
    if arguments.keep is not None and arguments.keep < (arguments.local or 0):
        raise UsageError(
            "--keep is shorter than --local, so files would be deleted while the cluster still has their records",
            "raise --keep, or lower --local",
        )
    if arguments.iceberg and not is_installed():
        raise ExtraMissing("--iceberg", "iceberg")
    if arguments.dry_run:
        return await _preview(arguments)
    terminated = asyncio.Event()
    display = ServiceProgress()
    totals = Totals()
    running = asyncio.create_task(_run(arguments, terminated, totals, display))
    with handling_async(lambda _: terminated.set(), [signal.SIGTERM]):
        stopping = asyncio.create_task(_stop(running, terminated))
        showing = asyncio.create_task(_show_progress(totals, display))
        try:
            await asyncio.wait([running])
        finally:
            for task in (running, stopping, showing):
                task.cancel()
            await asyncio.gather(running, stopping, showing, return_exceptions=True)
            display.clear()
    failures = [] if running.cancelled() else running.result()
    _print_failures(failures)
    note(_summary(totals) if failures else _progress(totals))
    # After SIGTERM, failures are no reason to fail: what is not stored stays in the cluster for the next run.
    return FAILED if failures and not terminated.is_set() else 0


async def _preview(arguments: argparse.Namespace) -> int:
    """The counts are upper bounds: what a reader needs stays, and so does each partition's newest file."""
    store = store_of(arguments)
    async with open_source(arguments) as source:
        for name in dict.fromkeys(arguments.topics):
            if arguments.local is not None:
                records = counted(await count_in_cluster(source, name, arguments.local), "record")
                age = in_words(arguments.local)
                print(f"{name}: would delete up to {records} older than {age} from the cluster, once archived")
            if arguments.keep is not None:
                stored = await in_thread(partial(count_in_files, store, name, arguments.keep))
                to_store = await count_in_cluster(source, name, arguments.keep)
                print(
                    f"{name}: would delete up to {counted(stored, 'record')} older than {in_words(arguments.keep)} "
                    f"from the archive; in the cluster, up to {to_store:,} are that old"
                )
    if arguments.local is None and arguments.keep is None:
        print("would delete nothing: without --local and --keep it only copies")
    return 0


async def _run(
    arguments: argparse.Namespace, terminated: asyncio.Event, totals: Totals, display: ServiceProgress
) -> list[Failure]:
    """Connect and archive, and return the failures that remain at the end. A start in an outage is tried again."""
    store = store_of(arguments)
    failure_log = FailureLog(display.note)
    while not terminated.is_set():
        async with AsyncExitStack() as connection:
            try:
                source = await connection.enter_async_context(open_source(arguments))
                identity = await choose_identity(source, store, arguments.place, arguments.topics)
                options = _options(arguments, identity)
                run = ArchiveRun(source, store, options, totals, display.note)
                await run.check()
                if not await store_identity(store, identity):
                    continue
                await store_protection(source, store)
            except QuorumlogError as error:
                if arguments.until_idle or not error.may_pass:  # `may_pass` means that the cause is temporary
                    raise
                failure_log.update([Failure("nothing is archived", error)])  # a service waits for an outage to end
            else:
                display.note(f"archiving {', '.join(arguments.topics)} to {store.location}, as group {options.group}")
                if arguments.local is not None:
                    display.note(f"archived records leave the cluster at the age of {in_words(arguments.local)}")
                if arguments.keep is not None:
                    display.note(f"files are deleted at the age of {in_words(arguments.keep)}")
                if arguments.iceberg:
                    display.note(f"each topic's Iceberg table is {store.location}/{table_folder('TOPIC')}")
                return await run.run(terminated)
        with suppress(TimeoutError):
            async with asyncio.timeout(PAUSE_SECONDS):
                await terminated.wait()
    return []


def _options(arguments: argparse.Namespace, identity: Identity) -> Options:
    return Options(
        topics=arguments.topics,
        group=identity.group,
        limits=FileLimits(size_bytes=arguments.file_size, age_ms=round(arguments.file_age * 1000)),
        local_ms=_milliseconds(arguments.local),
        keep_ms=_milliseconds(arguments.keep),
        until_idle=arguments.until_idle,
        archive_id=identity.archive_id,
        iceberg=arguments.iceberg,
    )


async def _stop(running: asyncio.Task[Any], terminated: asyncio.Event) -> None:
    """Cancel the run if it has not ended STOP_SECONDS after SIGTERM."""
    await terminated.wait()
    await asyncio.sleep(STOP_SECONDS)
    running.cancel()


async def _show_progress(totals: Totals, display: ServiceProgress) -> None:
    while True:
        await asyncio.sleep(PROGRESS_SECONDS)
        if totals.files or totals.lag:
            display.show(_progress(totals))


def _summary(totals: Totals) -> str:
    return f"{counted(totals.records, 'record')} archived in {counted(totals.files, 'file')}"


def _progress(totals: Totals) -> str:
    return f"{_summary(totals)}, lag {totals.lag}"


def _print_failures(failures: Sequence[Failure]) -> None:
    for failure in failures[:FAILURES_SHOWN]:
        sys.stderr.write(describe(CommandFailed(f"{failure.effect}: {failure.error.message}", failure.error.hint)))
    if len(failures) > FAILURES_SHOWN:
        note(f"and {len(failures) - FAILURES_SHOWN} more failures; see quorumlog archive status")
