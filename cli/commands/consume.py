"""`quorumlog consume`: writes records to standard output or a Parquet file."""

import argparse
import heapq
import sys
from collections import defaultdict, deque
from collections.abc import Generator, Iterable
from contextlib import closing, nullcontext
from functools import partial
from itertools import islice

from quorumlog.cli.archive.offsets import add_archive_option, offsets_with_archive
from quorumlog.cli.arguments import add_bootstrap, open_client, position, positive, positive_32, whole_32
from quorumlog.cli.errors import UsageError
from quorumlog.cli.filters import add_filter, filter_parts, note_unreadable, reader_of
from quorumlog.cli.formats import FORMAT_HELP
from quorumlog.cli.output import Progress, note, note_ignored
from quorumlog.cli.record_output import parquet_file, printer
from quorumlog.common.paths import path_argument
from quorumlog.core.refusals import needing
from quorumlog.records import Record
from quorumlog.schemas.reading import Reader
from quorumlog.sync import Client, Consumer
from quorumlog.tools.forms.positions import Position
from quorumlog.tools.forms.text import counted
from quorumlog.util.signals import exiting_on_sigterm

RECORDS_AT_ONCE = 1000


def consume(parser: argparse.ArgumentParser) -> None:
    """Write the records of topics to standard output or a Parquet file."""
    parser.add_argument("topics", nargs="+", metavar="topic", help="one or more topic names")
    parser.add_argument("-g", "--group", help="join this consumer group and commit offsets")
    start = parser.add_mutually_exclusive_group()
    start.add_argument(
        "-o",
        "--offset",
        type=_start,
        default=Position(word="earliest"),
        metavar="start|end|OFFSET|-N|@TIME",
        help="where to start; -N is N records before the end of each partition; @TIME is like @-1h or @2026-01-31; "
        "with -g, only for partitions without a committed offset (default start)",
    )
    start.add_argument("--last", type=positive_32, metavar="N", help="write the newest N records overall, then exit")
    parser.add_argument("-p", "--partition", type=whole_32, action="append", help="only this partition; repeatable")
    parser.add_argument("-n", "--count", type=positive, help="exit after this many records")
    parser.add_argument(
        "--until",
        type=position,
        metavar="end|OFFSET|@TIME",
        help="exit at this position; `end` is the end when the command starts; @TIME also finds earlier records "
        "that arrived late (default: keep waiting for records)",
    )
    parser.add_argument(
        "--isolation",
        choices=("read_committed", "read_uncommitted"),
        default="read_committed",
        help="read_uncommitted also shows open and aborted transactions (default read_committed)",
    )
    add_archive_option(
        parser, "read what the cluster no longer has from the files of `archive run`; start and @TIME reach into them"
    )
    parser.add_argument(
        "--skip-gaps",
        action="store_true",
        help="where records have expired or were lost, go on at the next one that exists instead of failing",
    )
    parser.add_argument("--format", default="%v", metavar="FORMAT", help=FORMAT_HELP)
    parser.add_argument(
        "--output",
        choices=("table", "json"),
        default="table",
        help="json: one object per record, which `produce --format records` reads back",
    )
    parser.add_argument(
        "--parquet", type=path_argument, metavar="FILE", help="write a Parquet file; implies --until end"
    )
    parser.add_argument(
        "--columns",
        nargs="?",
        const=True,
        default=False,
        metavar="FILE|NAME:TYPE,...",
        help="with --parquet: add a column for each field of the decoded values; "
        "by default those of the topic's last export in the folder, so that its files read as one table",
    )
    parser.add_argument("--raw", action="store_true", help="do not escape control characters on a terminal")
    add_filter(parser)
    add_bootstrap(parser)
    parser.set_defaults(run=run_consume)


def _start(text: str) -> Position:
    if text.startswith("-") and text[1:].isdecimal():
        return Position(offset=-positive(text[1:]))
    return position(text)


def run_consume(arguments: argparse.Namespace) -> int:
    """Consume until --count, --until, SIGTERM or Ctrl-C."""
    _check(arguments)
    reader, path, columns = reader_of(arguments), arguments.parquet, arguments.columns
    output = (
        parquet_file(path, columns, reader, _topics(arguments), arguments.group)
        if path
        else nullcontext(printer(arguments, reader))
    )
    with (
        open_client(arguments) as client,
        _consumer(client, arguments, reader) as consumer,
        exiting_on_sigterm(consumer.stop),
    ):
        found, written = _batches(consumer, arguments.count, reader, to_terminal=not path and sys.stdout.isatty()), 0
        try:
            with output as write, closing(found):
                batches = [_newest(found, arguments.last)] if arguments.last else found
                if arguments.last and consumer.stopped:
                    raise _Incomplete("the newest records were not read yet")
                for records in batches:
                    write(records)
                    written += len(records)
                if consumer.stopped and arguments.group is None and arguments.parquet and arguments.parquet.exists():
                    raise _Incomplete(f"the export is incomplete, so {arguments.parquet} was not replaced")
        except _Incomplete as cause:
            note(f"stopped by SIGTERM: {cause}")
        else:
            if arguments.group is not None and written:
                consumer.commit()
            if arguments.parquet:
                stopped = "stopped by SIGTERM: " if consumer.stopped else ""
                note(f"{stopped}{counted(written, 'record')} written to {arguments.parquet}")
    return 0


class _Incomplete(Exception):
    """Discards an output that would mislead. Nothing was committed, so its records can be read again."""


def _check(arguments: argparse.Namespace) -> None:
    if arguments.group is not None and (arguments.partition or arguments.last or arguments.offset.offset is not None):
        raise UsageError(
            "a group assigns partitions and tracks offsets itself, so -g cannot be used with -p, --last or an offset",
            "leave those out, and set offsets with: quorumlog group reset GROUP --topic TOPIC --to OFFSET",
        )
    if arguments.group is not None and filter_parts(arguments):
        raise UsageError("with -g, a filter would commit the records that it leaves out", "search without -g")
    if arguments.columns is not False and not arguments.parquet:
        raise UsageError("--columns needs --parquet", "add --parquet FILE")
    if arguments.until is not None and arguments.until.word == "earliest":
        raise UsageError("--until start would consume nothing", "use --until end")
    if arguments.last and (arguments.count or arguments.until not in (None, Position(word="latest"))):
        raise UsageError("--last always reads to the end", f"leave out -n and --until, or use -o -{arguments.last}")
    if arguments.parquet and (arguments.output == "json" or arguments.format != "%v"):
        raise UsageError("--parquet has fixed columns", "leave out --output and --format")
    if arguments.output == "json" and arguments.format != "%v":
        note_ignored("--format", "with --output json")
    if arguments.raw and (arguments.output == "json" or arguments.parquet):
        note_ignored("--raw", "with --output json or --parquet")


def _topics(arguments: argparse.Namespace) -> list[str]:
    return list(dict.fromkeys(topic for given in arguments.topics for topic in given.split(",")))


def _consumer(client: Client, arguments: argparse.Namespace, reader: Reader) -> Consumer:
    topics = _topics(arguments)
    near_end = arguments.last and not reader.filter  # the last matches can be anywhere
    begin: Position = Position(offset=-arguments.last) if near_end else arguments.offset
    until: Position = arguments.until or Position(word="latest" if arguments.last or arguments.parquet else None)
    stop = until.offset if until.offset is not None else until.word or until.time
    consumer = partial(
        client.consumer,
        stop=stop,
        isolation=arguments.isolation,
        reset="earliest" if arguments.skip_gaps else "raise",
        archive=None if arguments.archive is None else str(arguments.archive),
    )
    if begin.offset is not None:
        offsets = {topic: _start_offsets(client, topic, arguments, begin.offset) for topic in topics}
        return consumer(partitions=offsets)
    start = begin.word or (begin.time if begin.time is not None else "earliest")
    if arguments.partition:
        return consumer(partitions=dict.fromkeys(topics, arguments.partition), start=start)
    # A Parquet file is unreadable until it is closed, so nothing may be committed before that.
    return consumer(*topics, group=arguments.group, start=start, commit="manual" if arguments.parquet else "after")


def _start_offsets(client: Client, topic: str, arguments: argparse.Namespace, offset: int) -> dict[int, int]:
    """A negative offset counts back from the end. The consumer reports partitions that do not exist."""
    with needing("read"):
        partitions = arguments.partition or [part.partition for part in client.topics.describe(topic).partitions]
    if offset >= 0:
        return dict.fromkeys(partitions, offset)
    ends, starts = client.offsets(topic, at="latest"), client.offsets(topic, at="earliest")
    if arguments.archive is not None:
        short = [number for number in partitions if number in ends and ends[number] + offset < starts[number]]
        starts = {**starts, **offsets_with_archive(client, arguments.archive, topic, short, "earliest", None)}
    return {number: max(starts.get(number, 0), ends.get(number, 0) + offset) for number in partitions}


def _batches(
    consumer: Consumer, count: int | None, reader: Reader, *, to_terminal: bool
) -> Generator[list[Record], None, None]:
    """Yield the first `count` records that match, and show the progress."""
    progress, most, scanned, found, problem = Progress(), count or sys.maxsize, 0, 0, None
    try:
        while left := most - found:
            at_once = RECORDS_AT_ONCE if reader.filter else min(RECORDS_AT_ONCE, left)
            if not (records := consumer.poll(max_records=at_once, timeout=None)):
                return
            scanned += len(records)
            if reader.filter:
                records = list(islice(filter(reader.filter.matches, records), left))
            found += len(records)
            if (records and to_terminal) or reader.problem != problem:
                progress.clear()
            if reader.problem and not problem:
                note(problem := reader.problem)
            if records:
                yield records
            if reader.filter or not to_terminal:
                progress.show(f"{found} of {scanned} records match" if reader.filter else f"{found} records")
    finally:
        progress.clear()
        note_unreadable(reader.filter.unreadable)


def _newest(batches: Iterable[list[Record]], count: int) -> list[Record]:
    """Merge the partitions by timestamp, each in offset order, and keep the last `count` records."""
    partitions = defaultdict[tuple[str, int], deque[Record]](lambda: deque(maxlen=count))
    for batch in batches:
        for record in batch:
            partitions[record.topic, record.partition].append(record)
    merged = heapq.merge(*partitions.values(), key=lambda record: (record.timestamp, record.topic, record.partition))
    return list(deque(merged, maxlen=count))
