"""Validates the records given to a producer, and cuts them into chunks."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import add
from typing import Any, NamedTuple

from quorumlog.core.producer.batch import RECORD_OVERHEAD_BYTES, Headers
from quorumlog.core.producer.headers import ExactHeaders, passed_on
from quorumlog.core.producer.partitioner import StickyPartitioner
from quorumlog.core.received_headers import MARKED_NAMES
from quorumlog.errors import InvalidRequest, Outcome, RecordTooLarge
from quorumlog.proto.columns import RESERVED_HEADER_PREFIX, TRACE_HEADER
from quorumlog.proto.errors import with_name

type HeadersLike = Mapping[str, bytes | str | None] | Iterable[tuple[str, bytes | str | None]]
type Column = Sequence[bytes | None]

MESSAGE_BYTES_MAX = 16 << 20
"""The highest max.message.bytes."""
_REFERENCE_HINT = "keep the payload elsewhere and send a reference"
TOO_LARGE_HINT = (
    "raise the topic's limit, up to 16 MiB: quorumlog topic alter NAME -c max.message.bytes=BYTES; "
    f"or {_REFERENCE_HINT}"
)

_CHECKED_NAMES_MAX = 1024
_checked_names: set[str] = set()
"""Valid names, except MARKED_NAMES."""
_latest_headers: tuple[tuple[object, ...], Headers] = (), ()
"""As given and as checked. Many programs give every record the same headers."""


class Chunk(NamedTuple):
    """Records for one partition that fit into one batch."""

    partition: int
    values: Column
    keys: Column | None
    size_bytes: int


def check_record(value: object, key: object) -> tuple[bytes | None, bytes | None]:
    """Return value and key as bytes.

    Raises:
        InvalidRequest: they are neither bytes nor str.
    """
    return as_bytes("value", value), as_bytes("key", key)


def as_bytes(name: str, given: object) -> bytes | None:
    """Raises InvalidRequest, in which `name` says what was given."""
    if given is None or type(given) is bytes:
        return given
    if isinstance(given, (bytes, bytearray, memoryview)):
        return bytes(given)
    if isinstance(given, str):
        try:
            return given.encode()
        except UnicodeEncodeError:
            raise InvalidRequest(
                f"{name} is not valid Unicode: it contains a lone surrogate", hint="send it as bytes"
            ) from None
    codec = f", or use {name}_codec=quorumlog.JSON" if name in ("value", "key") else ""
    raise InvalidRequest(f"{name} is of type {type(given).__name__}, not bytes or str", hint=f"convert it{codec}")


def headers_of(headers: HeadersLike) -> Headers:
    """Return the pairs to send, in their order: as `ForwardedHeaders` if they came with the id of a received message.

    Raises:
        InvalidRequest: a name is no string, cannot be encoded or is reserved, or a value is not bytes.
    """
    global _latest_headers  # noqa: PLW0603
    # Checking for a built-in type is faster than checking for Mapping.
    is_mapping = type(headers) is not list and isinstance(headers, (dict, Mapping))
    given: tuple[Any, ...] = tuple(headers.items() if is_mapping else headers)  # type: ignore[union-attr]
    latest_given, latest = _latest_headers
    try:
        if given == latest_given:
            return latest
    except ValueError, TypeError, BytesWarning:  # an array or pandas.NA has no truth value, and is refused below
        pass
    checked: list[tuple[str, bytes | None]] = []
    immutable = True
    may_be_received = False
    for pair in given:
        name, value = pair
        if type(name) is not str or name not in _checked_names:
            _check_name(name)
            may_be_received |= name in MARKED_NAMES
        if type(value) is bytes and type(pair) is tuple:
            checked.append(pair)
        elif type(value) is str and type(pair) is tuple and value.isascii():
            checked.append((name, value.encode()))
        else:
            checked.append((name, as_bytes(f"header {name!r}", value)))
            immutable = False
    if may_be_received:  # these are never kept as the latest: a marked value equals a plain one
        return tuple(checked) if type(headers) is ExactHeaders else passed_on(given, checked)
    pairs = tuple(checked)
    if immutable:
        _latest_headers = given, pairs
    return pairs


def _check_name(name: object) -> None:
    if not isinstance(name, str):
        raise InvalidRequest(f"header name {name!r} is not a string", hint="use str for header names")
    try:
        name.encode()
    except UnicodeEncodeError:
        raise InvalidRequest(
            f"header name {name!r} is not valid Unicode: it contains a lone surrogate",
            hint="put it into the header's value, as bytes",
        ) from None
    # Allow the trace header, so that code that forwards headers keeps working when tracing is enabled upstream.
    if name.startswith(RESERVED_HEADER_PREFIX) and name != TRACE_HEADER:
        raise InvalidRequest(
            f"header name {name!r} is reserved", hint=f"use a name without {RESERVED_HEADER_PREFIX!r} in front"
        )
    if len(_checked_names) >= _CHECKED_NAMES_MAX:
        _checked_names.clear()
    if type(name) is str and name not in MARKED_NAMES:
        _checked_names.add(name)


def too_large(topic: str, size_bytes: int, size_bytes_max: int) -> RecordTooLarge:
    """Return the error for one record over the limit."""
    can_be_raised = size_bytes <= MESSAGE_BYTES_MAX
    return RecordTooLarge(
        f"a record of {size_bytes} bytes for topic {topic} is over the limit of {size_bytes_max} bytes",
        hint=with_name(TOO_LARGE_HINT, topic) if can_be_raised else f"no topic takes over 16 MiB: {_REFERENCE_HINT}",
        code="RECORD_TOO_LARGE",
        outcome=Outcome.NOT_APPENDED,
    )


def column_of(name: str, given: Iterable[Any]) -> Column:
    """Return the values or keys of a `send_many` as a sequence of bytes. Raises InvalidRequest."""
    column = given if isinstance(given, (list, tuple)) else list(given)
    return column if set(map(type, column)) <= {bytes, type(None)} else [as_bytes(name, one) for one in column]


def plan_chunks(
    topic: str,
    values: Column,
    keys: Column | None,
    partition: int | None,
    partitioner: StickyPartitioner,
    *,
    chunk_bytes: int,
    record_bytes_max: int,
) -> Iterator[Chunk]:
    """Split the records into chunks of at most `chunk_bytes`, keeping their order within each partition.

    A record larger than `chunk_bytes` gets a chunk of its own.

    Raises:
        InvalidRequest: the columns have different lengths.
        RecordTooLarge: a record is over `record_bytes_max`.
    """
    if keys is not None and len(keys) != len(values):
        raise InvalidRequest(f"{len(keys)} keys for {len(values)} values", hint="give one key per value")
    sizes = _sizes(values, keys)
    if sizes and (largest := RECORD_OVERHEAD_BYTES + max(sizes)) > record_bytes_max:
        raise too_large(topic, largest, record_bytes_max)
    return _chunks(values, keys, partition, partitioner, sizes, chunk_bytes)


def _chunks(
    values: Column,
    keys: Column | None,
    partition: int | None,
    partitioner: StickyPartitioner,
    sizes: list[int],
    chunk_bytes: int,
) -> Iterator[Chunk]:
    if partition is not None or keys is None:
        for start, stop, size in _cut(sizes, chunk_bytes):
            number = partition if partition is not None else partitioner.turn()
            yield Chunk(number, values[start:stop], None if keys is None else keys[start:stop], size)
        return
    by_partition: defaultdict[int, list[int]] = defaultdict(list)
    for index, key in enumerate(keys):
        by_partition[partitioner.sticky if key is None else partitioner.for_key(key)].append(index)
    for number, indexes in by_partition.items():
        own_values, own_keys, size = [], [], RECORD_OVERHEAD_BYTES * len(indexes)
        for index in indexes:
            own_values.append(values[index])
            own_keys.append(keys[index])
            size += sizes[index]
        if size <= chunk_bytes:
            yield Chunk(number, own_values, own_keys, size)
            continue
        for start, stop, size in _cut([sizes[i] for i in indexes], chunk_bytes):
            yield Chunk(number, own_values[start:stop], own_keys[start:stop], size)


def _sizes(values: Column, keys: Column | None) -> list[int]:
    """Return each record's size in bytes: the length of its key plus that of its value."""
    return _lengths(values) if keys is None else list(map(add, _lengths(values), _lengths(keys), strict=False))


def _lengths(column: Column) -> list[int]:
    try:
        return list(map(len, column))  # type: ignore[arg-type] # None is rare
    except TypeError:
        return [len(one or b"") for one in column]


def _cut(sizes: list[int], chunk_bytes: int) -> Iterator[tuple[int, int, int]]:
    """Yield (start, stop, bytes) of consecutive runs that stay within `chunk_bytes`."""
    count = len(sizes)
    start = 0
    while start < count:
        # Records tend to be of similar size: estimate the count from the first record, then shrink the run to fit.
        stop = min(count, start + max(1, chunk_bytes // (RECORD_OVERHEAD_BYTES + sizes[start])))
        size = sum(sizes[start:stop]) + RECORD_OVERHEAD_BYTES * (stop - start)
        while size > chunk_bytes and stop - start > 1:
            stop = start + max((stop - start) // 2, (stop - start) * chunk_bytes // size * 15 // 16)
            size = sum(sizes[start:stop]) + RECORD_OVERHEAD_BYTES * (stop - start)
        yield start, stop, size
        start = stop
