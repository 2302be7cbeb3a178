"""Checks and conversions for the arguments of `Client.producer` and `Client.consumer`."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from os import PathLike
from typing import Literal, NamedTuple, SupportsIndex

from quorumlog.archive.store import Store
from quorumlog.core.arguments import require_one_of, require_text, require_whole_number
from quorumlog.core.consumer.cursor import Start
from quorumlog.core.consumer.positions import Partitions, Where, to_start
from quorumlog.errors import InvalidRequest
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import NameInvalid, check_group_name
from quorumlog.records import TopicPartition

Callback = Callable[[set[TopicPartition]], Awaitable[None] | None]
"""A rebalance callback: a function or coroutine function. It runs in the event loop and must not block it."""

CompressionName = Literal["gzip", "snappy", "lz4", "zstd"]
Isolation = Literal["read_committed", "read_uncommitted"]

_AFTER_ALL_TIMES_MS = 2**63


class Bounds(NamedTuple):
    """A consumer's `start` and `stop`, as the fields of `FetchSettings` with these names."""

    start: Start
    stop: Literal["earliest", "latest"] | None
    stop_offset: int | None
    before_ms: int | None


def compression_of(name: str | None) -> int:
    if name is None:
        return pb.NONE
    require_one_of("compression", name, ("gzip", "snappy", "lz4", "zstd"))
    return pb.Compression.Value(name.upper())


def archive_store(location: str | PathLike[str]) -> Store:
    from quorumlog.archive.location import open_store, parse_location  # most programs never need to load it

    return open_store(parse_location(location))


def awaited(callback: Callback | None) -> Callable[[set[TopicPartition]], Awaitable[None]] | None:
    if callback is None:
        return None

    async def call(partitions: set[TopicPartition]) -> None:
        result = callback(partitions)
        if result is not None:
            await result

    return call


def check_consumer(
    topics: Sequence[str], has_pattern: bool, group: str | None, partitions: Partitions | None, stop: Where | int | None
) -> None:
    if isinstance(partitions, Mapping) and (topics or has_pattern or group is not None):
        raise InvalidRequest(
            "partitions= must be used without topics, without a pattern and without a group", hint="remove one of them"
        )
    for topic in topics:
        require_text("topic", topic, 'pass each topic as its own argument: consumer("orders", "clicks")')
    if not topics and not partitions and not has_pattern:
        raise InvalidRequest("nothing to consume", hint="pass topics, pattern= or partitions=")
    if isinstance(stop, datetime) and stop.year < 1970:
        raise InvalidRequest(f"stop={stop!r} is before 1970", hint="give a later time")
    if group is not None:
        try:
            check_group_name(require_text("group", group, "pass the name as a str"))
        except NameInvalid as error:
            raise InvalidRequest(error.message, hint=error.hint, code="INVALID_NAME") from error


def bounds_of(start: Where, stop: Where | int | None, group: str | None) -> Bounds:
    """A read that ends gets only the records of its times. Elsewhere a time is a position. Raises InvalidRequest."""
    first = to_start("start", start, 'partitions={"orders": {0: 5}}')
    if stop is None:
        return Bounds(first, stop=None, stop_offset=None, before_ms=None)
    before_ms = _AFTER_ALL_TIMES_MS if isinstance(first, int) and group is None else None
    if isinstance(stop, SupportsIndex):
        return Bounds(first, stop=None, stop_offset=require_whole_number("stop", stop), before_ms=before_ms)
    last = to_start("stop", stop)
    if not isinstance(last, int):
        return Bounds(first, stop=last, stop_offset=None, before_ms=before_ms)
    if group is not None:
        raise InvalidRequest(
            "a group cannot stop at a time: it commits one offset, and a late record lies behind those of later times",
            hint="for the records of a period, leave out group= and give start= and stop= as times; "
            'to get each record once, keep the group and give stop="latest"',
        )
    return Bounds(first, stop="latest", stop_offset=None, before_ms=last)
