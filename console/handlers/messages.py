"""Fetches and searches records, and reads the one in a request."""

import asyncio
from collections.abc import Iterable
from typing import Final, override

from quorumlog.aio.client.arguments import bounds_of
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.consumer import Consumer
from quorumlog.aio.consuming.subscription import ConsumerSettings
from quorumlog.aio.offsets import list_offsets
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import PAGE_ROWS, Arguments, Json
from quorumlog.console.errors import HttpError, invalid
from quorumlog.console.handlers.cursors import SearchCursor, offsets_text, parse_offsets
from quorumlog.console.handlers.topics import archived
from quorumlog.console.search import BYTES_MAX, FIRST_WINDOW, SECONDS_MAX, NewestSearch, Search
from quorumlog.console.viewing import View
from quorumlog.core.consumer.fetch_requests import FetchSettings
from quorumlog.core.consumer.positions import Where, period_ms, to_start
from quorumlog.core.metadata import Topic
from quorumlog.errors import QuorumlogError, Throttled, TimedOut
from quorumlog.records import Offset, TopicPartition
from quorumlog.tools.notation.positions import Position, lookup_for, stop_for
from quorumlog.tools.notation.records import InputRecord, exported_record
from quorumlog.util.clock import wall_ms

RECORD_FIELDS: Final = "value value_base64 key key_base64 headers partition timestamp_ms"
LIMIT_MAX: Final = 1000
RESPONSE_BYTES: Final = 4 << 20
PREFETCH_BYTES: Final = 16 << 20
TURN_SECONDS: Final = 0.02
"""A search lets other requests run this often."""

searches = asyncio.Semaphore(2)
"""Bounds the memory that records take in this process."""


class _Reader(Consumer[bytes]):
    @override
    async def _let_fetches_run(self) -> None:
        """A search yields by time instead. Yielding after each partition would fetch more of it, mostly in vain."""

    @property
    def last_retried(self) -> QuorumlogError | None:
        return self._core.last_retried


async def fetch(account: Account, arguments: Arguments, name: str) -> Json:
    """Return matching records, and a cursor that continues after them."""
    newest = arguments.text("from", "") == "newest"
    if (before := parse_offsets(arguments.text("before", ""))) and not newest:
        raise invalid("before needs from=newest")
    limit = arguments.number("limit", 1, LIMIT_MAX) or PAGE_ROWS
    cursor = SearchCursor.parse(arguments.text("cursor", ""))
    began_ms = cursor.began_ms or wall_ms()
    start, until = _positions(arguments, began_ms / 1000)
    view = View(account, arguments)
    topic = await account.cluster.topic(name, TIMEOUT)
    is_recreated = cursor.topic_id not in ("", topic.topic_id.hex())
    if is_recreated:
        if cursor.ends:
            raise HttpError(409, "TOPIC_RECREATED", f"topic {name} was deleted and created again", "search again")
        cursor = SearchCursor.parse("")
        start = Position("earliest") if start.time is None else start  # all of its records are new
    starts, ends = await _ranges(account, arguments, topic, start, cursor)
    for most in filter(None, (cursor.ends, before)):
        ends = {partition: min(end, most.get(partition, 0)) for partition, end in ends.items()}
    bounds = bounds_of(lookup_for(start), stop_for(until) if until else "latest", group=None)
    if bounds.stop_offset is not None:
        ends = {partition: min(end, bounds.stop_offset) for partition, end in ends.items()}
    times_ms = None if bounds.before_ms is None else period_ms(bounds.start, bounds.before_ms)
    if newest:
        # A first window of one record always fits the bounds, so each page gets further back.
        window = 1 if before else FIRST_WINDOW
        local_starts = {} if cursor.offsets else await _local_starts(account, topic, starts)
        search: Search = NewestSearch(starts, ends, view.filter, limit, times_ms, window, local_starts)
    else:
        search = Search(starts, ends, view.filter, limit, times_ms)
    if search.pending:
        async with account.searching, searches:
            await _scan(account, name, search, view)
    records, offsets = search.result(RESPONSE_BYTES if view.truncate is None else BYTES_MAX)
    keeps_ends = arguments.has("download") or until == Position("latest")
    return {
        "records": [view.record_json(record) for record in records],
        "cursor": SearchCursor(offsets, topic.topic_id.hex(), began_ms, ends if keeps_ends else {}).to_text(),
        "topic_id": topic.topic_id.hex(),
        "older": offsets_text(search.older(records)) if isinstance(search, NewestSearch) else "",
        "more": any(offset < ends[partition] for partition, offset in offsets.items()),
        "scanned": search.scanned,
        "skipped": search.unread if newest else 0,
        "bound_reached": bool(search.pending),
        **({} if cursor.offsets or before else await archived(account, name)),
        **view.unreadable_json(),
    }


def _positions(arguments: Arguments, now: float) -> tuple[Position, Position | None]:
    """Return `from` and `until`, which mean what `--offset` and `--until` of `quorumlog consume` do."""
    is_whole = arguments.text("from", "") in ("", "newest")
    start = Position("earliest") if is_whole else arguments.position("from", now)
    if not arguments.has("until"):
        return start, None
    until = arguments.position("until", now)
    is_earlier_time = start.time is not None and until.time is not None and until.time <= start.time
    is_earlier_offset = start.offset is not None and until.offset is not None and until.offset <= start.offset
    if is_earlier_time or is_earlier_offset or until.word == "earliest":
        raise invalid("until must be after the search's start", "the search ends just before it")
    return start, until


async def latest(account: Account, arguments: Arguments, name: str) -> Json:
    """Return a key's latest record in a compacted topic, however far back it is."""
    key = arguments.text("key")
    view = View(account, arguments)
    count = len((await account.cluster.topic(name, TIMEOUT)).leaders)
    only = arguments.number("partition", 0, count - 1)
    found = await account.client.lookup(name, [key], partition=only, timeout=TIMEOUT)
    records = [record for record in found if record is not None]
    await view.prepare(records)
    return {"records": [view.record_json(record) for record in records if view.filter.matches(record)]}


async def _ranges(
    account: Account, arguments: Arguments, topic: Topic, start: Position, cursor: SearchCursor
) -> tuple[dict[int, int], dict[int, int]]:
    """Return where to start, and where each partition ends."""
    deadline = Deadline(TIMEOUT)
    only = arguments.number("partition", 0, len(topic.leaders) - 1)

    async def offsets(at: Where) -> dict[int, int]:
        partitions = None if only is None else [only]
        # The reader skips what has expired, so a start that is too low will do while the archive cannot be read.
        found = await list_offsets(account.cluster, topic, partitions, to_start("from", at), deadline, or_estimate=True)
        return {partition: one.offset for partition, one in found.items()}

    if cursor.offsets:  # the reader skips what was deleted since
        ends = await offsets("latest")
        return {number: cursor.offsets.get(number, 0) for number in ends}, ends
    firsts, ends = await asyncio.gather(offsets(lookup_for(start)), offsets("latest"))
    return {number: max(first, start.offset or 0) for number, first in firsts.items()}, ends


async def _local_starts(account: Account, topic: Topic, partitions: Iterable[int]) -> dict[int, int]:
    found = await list_offsets(account.cluster, topic, partitions, "earliest", Deadline(TIMEOUT), local_only=True)
    return {partition: one.offset for partition, one in found.items()}


async def _scan(account: Account, name: str, search: Search, view: View) -> None:
    deadline = Deadline(SECONDS_MAX)
    unread = search.unread
    retried = None
    while search.pending and not search.exhausted and not deadline.passed:
        retried = await _read_pending(account, name, search, view, deadline)
        if not search.pending:
            search.next_round()
    if search.unread == unread:
        # With these a node has said why, such as that it cannot read the archive.
        if retried is not None and (isinstance(retried, Throttled) or retried.code == "NOT_YET_AVAILABLE"):
            raise retried
        hint = "a leader or the archive may be unavailable; see quorumlog doctor"
        raise TimedOut(f"no records of {name} arrived within {SECONDS_MAX:g} s", hint=hint)


async def _read_pending(
    account: Account, name: str, search: Search, view: View, deadline: Deadline
) -> QuorumlogError | None:
    """Feed the search. Returns the last error that was retried."""
    running = set(search.pending)
    starts = {partition: Offset(search.positions[partition]) for partition in running}
    # Shared out, so that the first response has something of every partition.
    share = min(1 << 18, PREFETCH_BYTES // 2 // len(running))
    fetch = FetchSettings(
        stop_offsets=search.ends,
        reset="earliest",
        prefetch_bytes=PREFETCH_BYTES,
        partition_bytes=share,
    )
    turn = Deadline(TURN_SECONDS)
    async with _Reader(account.cluster, ConsumerSettings((), fetch, partitions={name: starts})) as consumer:
        while search.pending and not search.exhausted and not deadline.passed:
            records = await consumer.poll(max_records=200, timeout=TURN_SECONDS)
            await view.prepare(records)
            search.add(records)
            if not records:  # transaction markers and compaction leave offsets without records
                for place, offset in consumer.positions().items():
                    search.advance(place.partition, offset)
            if turn.passed:  # not after each poll: both steps cost time for every partition
                consumer.pause([TopicPartition(name, partition) for partition in running - search.pending])
                await asyncio.sleep(0)
                running = set(search.pending)
                turn = Deadline(TURN_SECONDS)
        return consumer.last_retried


def record_from(arguments: Arguments) -> InputRecord:
    """Return the record in a request."""
    fields = {name: value for name, value in arguments.given.items() if name in RECORD_FIELDS.split()}
    fields |= {"partition": arguments.number("partition")}
    for part in ("key", "value"):
        if fields.get(part) is not None and fields.get(f"{part}_base64") is not None:
            raise invalid(f"give either {part} or {part}_base64")
    if isinstance(headers := fields.get("headers"), dict):
        for header, value in headers.items():
            if not isinstance(value, str | None):
                raise invalid(f"header {header!r:.40} must be a string or null")
        fields["headers"] = [{"name": header, "value": value} for header, value in headers.items()]
    try:
        return exported_record(1, fields)
    except ValueError as error:
        raise invalid(f"this is not a record: {error}", 'send {"value": "text"} or {"value_base64": "AAE="}') from None
