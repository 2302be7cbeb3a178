"""`quorumlog consume`: writes records to standard output or a Parquet file."""

import argparse
import heapq
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable
from contextlib import ExitStack, closing, nullcontext, suppress
from functools import partial
from itertools import islice
from typing import NamedTuple

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.archived import ASKING_SECONDS
from quorumlog.cli.archive.offsets import add_archive_option, note_archived
from quorumlog.cli.arguments import add_bootstrap, open_client, position, positive, positive_32, whole_32
from quorumlog.cli.errors import UsageError
from quorumlog.cli.filters import add_filter, filter_parts, note_unreadable, reader_of
from quorumlog.cli.formats import FORMAT_HELP
from quorumlog.cli.operating import wait_for
from quorumlog.cli.output import Progress, note, note_ignored
from quorumlog.cli.record_output import parquet_file, printer
from quorumlog.common.paths import path_argument
from quorumlog.core.consumer.time_order import TimeOrder
from quorumlog.core.refusals import needing
from quorumlog.errors import Retriable
from quorumlog.records import Record, TopicPartition
from quorumlog.schemas.reading import Reader
from quorumlog.sync import Client, Consumer
from quorumlog.tools.notation.positions import Position, lookup_for, stop_for
from quorumlog.tools.notation.text import counted
from quorumlog.tools.operations.offsets import first_offsets, offsets_with_archive
from quorumlog.util.signals import exiting_on_sigterm

RECORDS_AT_ONCE = 1000
PARTITION_PREFETCH_BYTES = 1 << 20
"""With --time-order, where each partition has a consumer of its own."""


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
        "that arrived late, and cannot be used with -g (default: keep waiting for records)",
    )
    parser.add_argument(
        "--time-order", action="store_true", help="merge the partitions and topics by timestamp; implies --until end"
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
        ExitStack() as consumers,
        exiting_on_sigterm((source := _source(client, arguments, reader, consumers)).stop),
    ):
        found, written = _batches(source, arguments.count, reader, to_terminal=not path and sys.stdout.isatty()), 0
        try:
            with output as write, closing(found):
                batches = [_newest(found, arguments.last)] if arguments.last else found
                if arguments.last and source.stopped:
                    raise _Incomplete("the newest records were not read yet")
                for records in batches:
                    write(records)
                    written += len(records)
                if source.stopped and arguments.group is None and arguments.parquet and arguments.parquet.exists():
                    raise _Incomplete(f"the export is incomplete, so {arguments.parquet} was not replaced")
        except _Incomplete as cause:
            note(f"stopped by SIGTERM: {cause}")
        else:
            if arguments.group is not None and written:
                assert isinstance(source, _AsFetched)
                source.consumer.commit()
            if arguments.parquet:
                stopped = "stopped by SIGTERM: " if source.stopped else ""
                note(f"{stopped}{counted(written, 'record')} written to {arguments.parquet}")
            if isinstance(source, _ByTime) and (late := source.order.out_of_order):
                note(f"{counted(late, 'record')} out of time order: a partition's timestamps go too far back and forth")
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
    if arguments.group is not None and arguments.time_order:
        raise UsageError("with -g, --time-order would commit records that it still holds back", "leave out -g")
    if arguments.group is not None and arguments.until is not None and arguments.until.time is not None:
        raise UsageError(
            "with -g, --until cannot be a time: a group commits one offset, and a late record lies behind later ones",
            "for the records of a period, leave out -g and give -o @TIME too; to get each once, use --until end",
        )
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


class _Scan(NamedTuple):
    """One step of reading."""

    scanned: int
    """How many records were read."""
    found: list[Record]
    """The matches to write now."""


class _AsFetched:
    """Reads the records of all partitions as they arrive."""

    def __init__(self, consumer: Consumer, reader: Reader) -> None:
        self.consumer = consumer
        self.stop = consumer.stop
        self._filter = reader.filter

    @property
    def stopped(self) -> bool:
        return self.consumer.stopped

    def scan(self, most: int) -> _Scan | None:
        """Return up to `most` matches; None at the end."""
        at_once = RECORDS_AT_ONCE if self._filter else min(RECORDS_AT_ONCE, most)
        if not (records := self.consumer.poll(max_records=at_once, timeout=None)):
            return None
        found = list(islice(filter(self._filter.matches, records), most)) if self._filter else records
        return _Scan(len(records), found)


class _ByTime:
    """Reads in time order. Each partition has a consumer, since a pause would discard what was fetched."""

    def __init__(self, consumers: dict[TopicPartition, Consumer], reader: Reader) -> None:
        self.order = TimeOrder(consumers)
        self.stopped = False
        self._consumers = consumers
        self._filter = reader.filter

    def stop(self) -> None:
        self.stopped = True
        for consumer in self._consumers.values():
            consumer.stop()

    def scan(self, most: int) -> _Scan | None:
        """Return up to `most` matches; None at the end."""
        if self.stopped:
            return None
        if due := self.order.take(min(RECORDS_AT_ONCE, most)):
            return _Scan(0, due)
        if (tp := self.order.next_partition) is None:
            return None
        if records := self._consumers[tp].poll(max_records=RECORDS_AT_ONCE, timeout=None):
            self.order.add(records, filter(self._filter.matches, records) if self._filter else records)
        else:
            self.order.end_partition()
        return _Scan(len(records), [])


def _source(client: Client, arguments: argparse.Namespace, reader: Reader, stack: ExitStack) -> _AsFetched | _ByTime:
    """Create the consumers, which `stack` closes."""
    topics = _topics(arguments)
    near_end = arguments.last and not reader.filter  # the last matches can be anywhere
    begin: Position = Position(offset=-arguments.last) if near_end else arguments.offset
    ends = arguments.last or arguments.parquet or arguments.time_order
    until: Position = arguments.until or Position(word="latest" if ends else None)
    consumer: Callable[..., Consumer] = partial(
        client.consumer,
        stop=stop_for(until),
        isolation=arguments.isolation,
        reset="earliest" if arguments.skip_gaps else "raise",
        archive=None if arguments.archive is None else str(arguments.archive),
    )
    partitions: dict[str, dict[int, int]] | dict[str, list[int]]
    if begin.offset is not None:
        partitions = {topic: _start_offsets(client, topic, arguments, begin.offset) for topic in topics}
    else:
        consumer = partial(consumer, start=lookup_for(begin))
        if not arguments.partition and not arguments.time_order:
            # A Parquet file is unreadable until it is closed, so nothing may be committed before that.
            whole = consumer(*topics, group=arguments.group, commit="manual" if arguments.parquet else "after")
            return _AsFetched(stack.enter_context(whole), reader)
        partitions = {topic: _partitions(client, topic, arguments) for topic in topics}
    if not arguments.time_order:
        return _AsFetched(stack.enter_context(consumer(partitions=partitions)), reader)
    consumers = {}
    for topic, chosen in partitions.items():
        for number in dict.fromkeys(chosen):
            only = {number: chosen[number]} if isinstance(chosen, dict) else [number]
            one = stack.enter_context(consumer(partitions={topic: only}, prefetch_bytes=PARTITION_PREFETCH_BYTES))
            one.open()  # now, so that all partitions look up their ends at about the same time
            consumers[TopicPartition(topic, number)] = one
    return _ByTime(consumers, reader)


def _partitions(client: Client, topic: str, arguments: argparse.Namespace) -> list[int]:
    with needing("read"):
        return arguments.partition or [part.partition for part in client.topics.describe(topic).partitions]


def _start_offsets(client: Client, topic: str, arguments: argparse.Namespace, offset: int) -> dict[int, int]:
    """A negative offset counts back from the end. The consumer reports partitions that do not exist."""
    partitions = _partitions(client, topic, arguments)
    if offset >= 0:
        return dict.fromkeys(partitions, offset)
    ends = client.offsets(topic, at="latest")
    wanted = {number: ends[number] + offset for number in partitions if number in ends}
    starts = wait_for(client, first_offsets, topic, wanted, DEFAULT_TIMEOUT)
    short = [number for number in wanted if wanted[number] < starts[number]]
    if arguments.archive is not None:
        starts |= wait_for(client, offsets_with_archive, arguments.archive, topic, short, "earliest", None)
    elif any(starts[number] for number in short):
        with suppress(Retriable):  # the records can be read all the same
            note_archived(client, topic, ASKING_SECONDS)
    return {number: max(starts.get(number, 0), ends.get(number, 0) + offset) for number in partitions}


def _batches(
    source: _AsFetched | _ByTime, count: int | None, reader: Reader, *, to_terminal: bool
) -> Generator[list[Record]]:
    """Yield the first `count` records that match, and show the progress."""
    progress, most, scanned, found, problem = Progress(), count or sys.maxsize, 0, 0, None
    try:
        while left := most - found:
            if (scan := source.scan(left)) is None:
                return
            records = scan.found
            scanned += scan.scanned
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
