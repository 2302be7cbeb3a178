"""`quorumlog produce`: sends files or standard input to a topic."""

import argparse
import json
import os
import sys
from collections import Counter, deque
from contextlib import closing
from functools import partial
from pathlib import Path

from quorumlog.cli.arguments import add_bootstrap, duration, moment, open_client, pair, period, whole_32
from quorumlog.cli.errors import CommandFailed, UsageError
from quorumlog.cli.input_files import STDIN, add_input_options, format_of, located, read_records
from quorumlog.cli.input_formats import is_value
from quorumlog.cli.input_stop import InputStop
from quorumlog.cli.operating import perform, wait_for
from quorumlog.cli.output import Progress, note, note_ignored
from quorumlog.cli.queue_names import add_vhost
from quorumlog.cli.schema.encoding import Writers, writers_of
from quorumlog.common.paths import path_argument
from quorumlog.core.producer.batch import Headers
from quorumlog.core.producer.headers import ExactHeaders
from quorumlog.core.producer.options import option_headers, with_options
from quorumlog.core.refusals import needing
from quorumlog.errors import DeliveryFailed, QuorumlogError, UnknownPartition
from quorumlog.futures import SendFuture
from quorumlog.sync import Producer
from quorumlog.tools.notation.records import InputRecord
from quorumlog.tools.notation.text import counted
from quorumlog.tools.operations.messages.sending import Destination, explain_destination
from quorumlog.tools.operations.queue_names import destination_named
from quorumlog.util.clock import wall_seconds
from quorumlog.util.signals import exiting_on_sigterm

_REPARTITION_HINT = "use --repartition to choose partitions by key, or a topic with more partitions"


def produce(parser: argparse.ArgumentParser) -> None:
    """Send lines, JSON Lines or CSV rows to a topic, from files or standard input."""
    parser.add_argument("topic", help="topic or queue name")
    parser.add_argument(
        "files",
        nargs="*",
        type=path_argument,
        default=[],
        metavar="FILE",
        help="files to send (default, or -: standard input)",
    )
    add_input_options(parser)
    parser.add_argument("-p", "--partition", type=whole_32, help="send to this partition instead of choosing by key")
    parser.add_argument("--repartition", action="store_true", help="records: ignore the exported partition numbers")
    parser.add_argument(
        "-H",
        "--header",
        type=pair,
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="add a header to every record; repeatable",
    )
    later = parser.add_mutually_exclusive_group()
    later.add_argument(
        "--delay", type=duration, metavar="DURATION", help="deliver after this long; prints a handle per record"
    )
    later.add_argument("--at", type=moment, metavar="TIME", help="like --delay, with a time such as 2030-01-31T09:00Z")
    parser.add_argument("--priority", type=whole_32, metavar="0..255", help="for queues: higher is delivered first")
    parser.add_argument("--ttl", type=period, metavar="PERIOD", help="for queues: expire after waiting this long")
    parser.add_argument("--tag", help="for queues that filter by tag (default: the only tag of a queue that you name)")
    parser.add_argument("--compression", choices=("gzip", "snappy", "lz4", "zstd"), help="compress record batches")
    parser.add_argument(
        "--delivery-timeout",
        type=duration,
        default=120.0,
        metavar="DURATION",
        help="how long to retry a record (default 2m)",
    )
    add_vhost(parser)
    add_bootstrap(parser)
    parser.set_defaults(run=run_produce)


def run_produce(arguments: argparse.Namespace) -> int:
    """Send the input. Raises CommandFailed if a line is refused, DeliveryFailed if one is not delivered."""
    if arguments.at is not None and arguments.at < wall_seconds():
        note("warning: --at is in the past, so the records are delivered now")
    if arguments.repartition and arguments.partition is not None:
        note_ignored("--repartition", "with --partition")
    paths = arguments.files or [STDIN]
    if arguments.id is not None and len(paths) > 1:
        raise UsageError("--id names one job, but there are several files", "send one file, or use --id-field")
    writers = writers_of(arguments)
    highest_partition = max(_validate(path, arguments, writers) for path in paths)
    stop = InputStop()
    with exiting_on_sigterm(stop.request):
        count = _send_all(paths, arguments, highest_partition, stop, writers)
        sent = f"{counted(count, 'record')} sent to {arguments.topic}"
        if stop.requested:
            note(f"stopped by SIGTERM: {sent}")
        elif arguments.files or sys.stderr.isatty():
            note(sent)
    return 0


def _send_all(
    paths: list[Path], arguments: argparse.Namespace, highest_partition: int, stop: InputStop, writers: Writers | None
) -> int:
    """Return the number of records, once they are all stored."""
    with (
        open_client(arguments) as client,
        client.producer(compression=arguments.compression, delivery_timeout=arguments.delivery_timeout) as producer,
    ):
        to = wait_for(client, destination_named, arguments.topic, arguments.vhost, arguments.delivery_timeout)
        with needing("write"):
            beyond = highest_partition and highest_partition >= len(client.topics.describe(to.topic).partitions)
        if beyond:
            message = f"the input has records of partition {highest_partition}, which {arguments.topic} does not have"
            raise CommandFailed(message, _REPARTITION_HINT)
        sender = _Sender(producer, to, arguments)
        perform(client, arguments, explain_destination, to, sender.common_headers)
        try:
            for path in paths:
                sender.send_file(path, stop, writers)
                if stop.requested:
                    break
            producer.flush()
        except CommandFailed as error:
            if sender.count:
                producer.flush()
                error.add_note(f"{counted(sender.count, 'record')} sent before this error")
            raise
        finally:
            sender.finish()
    return sender.count


def _validate(path: Path, arguments: argparse.Namespace, writers: Writers | None) -> int:
    """Parse a file before anything is sent, so that a corrected file can be sent again without duplicates.

    Returns the highest exported partition number that will be used.
    """
    format_of(path, arguments)
    if path == STDIN or (os.path.exists(path) and not path.is_file()):  # a pipe can be read only once
        return 0
    highest, progress = 0, Progress()
    progress.show(f"checking {path}")
    try:
        for record in read_records(path, arguments, lambda *_: None, InputStop(), writers):
            highest = max(highest, record.partition or 0)
    finally:
        progress.clear()
    return 0 if arguments.repartition or arguments.partition is not None else highest


class _Sender:
    """Hands records to a producer, shows progress, and prints each kind of warning once."""

    def __init__(self, producer: Producer, to: Destination, arguments: argparse.Namespace) -> None:
        self.count = 0
        self._producer = producer
        self._to = to
        self._arguments = arguments
        self._headers = tuple((name, value.encode()) for name, value in arguments.header)
        self._options = option_headers(arguments.priority, arguments.ttl, arguments.tag)
        self._delayed = arguments.delay is not None or arguments.at is not None
        self._unprinted: deque[SendFuture] = deque()
        self._progress = Progress()
        self._warnings: Counter[str] = Counter()

    @property
    def common_headers(self) -> Headers:
        """Those that the flags give every record."""
        return with_options(self._headers, self._options)

    def send_file(self, path: Path, stop: InputStop, writers: Writers | None) -> None:
        oldest: SendFuture | None = None
        with closing(read_records(path, self._arguments, partial(self._warn, path), stop, writers)) as records:
            for record in records:
                if oldest is None and writers is None:  # a schema has checked the names
                    self._show_columns(path, record)
                future = self._send(path, record)
                if self._delayed:
                    self._unprinted.append(future)
                    self._print_handles()
                # An endless input must not hide that deliveries are failing.
                if oldest is None or oldest.done():
                    if oldest is not None and (failure := oldest.exception()) is not None:
                        raise failure
                    oldest = future
                self.count += 1
                self._progress.show(f"{self.count} records sent to {self._arguments.topic}")

    def _show_columns(self, path: Path, first: InputRecord) -> None:
        """In a table of only text, nothing tells a header from data."""
        arguments = self._arguments
        if format_of(path, arguments) == "csv" and not (arguments.columns or arguments.key_field):
            cells = json.loads(first.value or b"{}")
            if not any(map(is_value, cells.values())):
                self._progress.clear()
                note(located(path, f"the first row names the columns: {', '.join(cells)[:200]}"))

    def _send(self, path: Path, record: InputRecord) -> SendFuture:
        arguments = self._arguments
        if self._delayed and record.timestamp is not None:
            self._warn(path, record.line, "has a timestamp, which is ignored with --delay or --at")
        keep_partition = arguments.partition is None and not arguments.repartition
        try:
            headers = self._to.tagged(record.key, with_options(record.headers + self._headers, self._options))
            return self._producer.send(
                self._to.topic,
                record.value,
                id=record.job_id,
                key=record.key,
                headers=ExactHeaders(headers) if headers else None,
                priority=arguments.priority,
                partition=record.partition if keep_partition else arguments.partition,
                timestamp=None if self._delayed else record.timestamp,
                delay=arguments.delay,
                at=arguments.at,
                timeout=arguments.delivery_timeout,
            )
        except DeliveryFailed:
            raise
        except QuorumlogError as error:
            hint = _REPARTITION_HINT if keep_partition and isinstance(error, UnknownPartition) else error.hint
            raise CommandFailed(located(path, f"line {record.line}: {error.message}"), hint) from error

    def _warn(self, path: Path, line: int, problem: str) -> None:
        self._warnings[problem] += 1
        if self._warnings[problem] == 1:
            self._progress.clear()
            note("warning: " + located(path, f"line {line} {problem}"))

    def _print_handles(self) -> None:
        while self._unprinted and self._unprinted[0].done():
            if (future := self._unprinted.popleft()).exception() is None:
                self._progress.clear()
                print(future.result().handle)

    def finish(self) -> None:
        self._print_handles()
        self._progress.clear()
        for problem, count in self._warnings.items():
            if count > 1:
                note(f"warning: each of {count} lines {problem}")
