"""Plain rows, for clients that have nothing but generated code: the node packs them into a batch, and unpacks one."""

from array import array
from bisect import bisect_left
from collections.abc import Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import (
    APPEND_TIME,
    TRANSACTIONAL,
    BatchLimits,
    encode_columns,
    header_for,
    offsets_of,
    open_payload,
    open_stored_payload,
    seal,
)
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.kafka_records import decode_records, record_positions

KEYS_MAX: Final = 1000
"""The most rows that one lookup may ask for. Client and node both check it."""
KEYS_BYTES_MAX: Final = 4 << 20
NO_RECORD: Final = -1
"""The offset of a key that has no record."""
TOO_MANY_HINT: Final = "split the keys over several lookups, or read the whole topic"
_RECORD_HEADERS_TAG: Final = pb.Record.HEADERS_FIELD_NUMBER << 3 | 2


def records_of(request: pb.PartitionBatch) -> pb.PartitionBatch | pb.DelayedBatch | pb.ConditionalBatch:
    """Return the message that holds the `batch` or `rows` of a request."""
    if request.HasField("conditional"):
        return request.conditional
    return request.delayed if request.HasField("delayed") else request


def rows_to_batch(rows: pb.Rows, now_ms: int) -> pb.RecordBatch:
    """Return the rows as one sealed batch, uncompressed. Rows without a timestamp get `now_ms`.

    Raises BatchInvalid: no rows, unknown fields, a negative timestamp, a reserved header. Its size is for `check_batch`
    to judge, as that of every batch.
    """
    records = rows.records[:]  # each pass over a protobuf container would wrap its elements anew
    if not records:
        raise BatchInvalid(pb.BATCH_INVALID, "there are no rows to append", "do not send empty batches")
    size_bytes = rows.ByteSize()
    rows.DiscardUnknownFields()
    if rows.ByteSize() != size_bytes:
        raise BatchInvalid(
            pb.BATCH_INVALID,
            "a row has a field that is not known here",
            "upgrade the client or the node, whichever is older",
        )
    timestamps_ms = [row.timestamp_ms or now_ms for row in records]
    if min(timestamps_ms) < 0:
        position = timestamps_ms.index(min(timestamps_ms))
        message = f"row {position} has timestamp {timestamps_ms[position]}"
        raise BatchInvalid(pb.BATCH_INVALID, message, "timestamps are ms since 1970; 0 means now")
    keys = [row.key if row.HasField("key") else None for row in records]
    payload = encode_columns(
        [row.value if row.HasField("value") else None for row in records],
        keys,
        {position: _headers(row) for position, row in enumerate(records) if row.headers},
        timestamps_ms,
    )
    header = header_for(len(records), first_timestamp_ms=timestamps_ms[0], max_timestamp_ms=max(timestamps_ms))
    if rows.HasField("transaction"):
        header = header._replace(
            flags=TRANSACTIONAL,
            producer_id=rows.transaction.producer_id,
            producer_epoch=rows.transaction.epoch,
            base_sequence=rows.base_sequence,
        )
    return seal(header, payload)


def _headers(row: pb.Record) -> list[tuple[str, bytes | None]]:
    return [(header.name, header.value if header.HasField("value") else None) for header in row.headers[:]]


def batch_to_rows(batch: pb.RecordBatch, limits: BatchLimits) -> list[pb.Record]:
    """Return the records of a fetched batch with their offsets. Raises what `open_batch` raises."""
    return BatchRows(batch, limits).decode(0, batch.count)


class BatchRows:
    """A fetched batch, checked and inflated, whose records are decoded on demand. Raises what `open_batch` raises."""

    def __init__(self, batch: pb.RecordBatch, limits: BatchLimits, *, stored: bool = False) -> None:
        self._payload = open_stored_payload(batch, limits) if stored else open_payload(batch, limits)
        self.offsets = offsets_of(batch, limits)
        self.base, self.end = batch.base_offset, batch.base_offset + batch.last_offset_delta + 1
        self.append_time_ms = batch.append_time_ms
        self.append_times_ms: Sequence[int] = ()
        """The append time of each record. A node sets it for a batch that it has merged."""
        self._epoch, self._first_timestamp_ms, self._flags = batch.leader_epoch, batch.first_timestamp_ms, batch.flags
        self._headers_max = limits.headers_max
        self._positions: Sequence[int] = ()
        self._size_bytes = 0

    @property
    def size_bytes(self) -> int:
        """The size of the decompressed payload."""
        if not self._size_bytes:
            self._size_bytes = self._payload.ByteSize() if isinstance(self._payload, pb.Columns) else len(self._payload)
        return self._size_bytes

    def decode(self, start: int, stop: int) -> list[pb.Record]:
        """Return the records between two positions in `offsets`. Raises BatchInvalid."""
        if isinstance(self._payload, pb.Columns):
            records = self._from_columns(self._payload, start, stop)
        else:
            records = self._from_kafka(self._payload, start, stop)
        for record in records if self._flags & APPEND_TIME else ():
            record.timestamp_ms = self.append_time_ms
        return records

    def serialize(self, start: int, stop: int) -> SerializedRows:
        """Like `decode`, for a caller that stores the records by key. It builds no message for a header."""
        columns = self._payload
        if not isinstance(columns, pb.Columns):
            return _serialized(self.decode(start, stop))
        count = stop - start
        if self._flags & APPEND_TIME:
            timestamps_ms = [self.append_time_ms] * count
        else:
            deltas_ms = columns.timestamp_deltas_ms[start:stop] or [0] * count
            timestamps_ms = [self._first_timestamp_ms + delta for delta in deltas_ms]
        values = _with_nulls(columns.values[start:stop], columns.null_values, start)
        records = self._records(start, values, [None] * count, timestamps_ms)
        rows = list(map(pb.Record.SerializeToString, records))
        first, last = (bisect_left(columns.headers, position, key=attrgetter("record")) for position in (start, stop))
        for one in columns.headers[first:last]:
            rows[one.record - start] += _as_record_fields(one)
        keys = _with_nulls(columns.keys[start:stop], columns.null_keys, start) or [None] * count
        return SerializedRows(keys, [value is None for value in values], timestamps_ms, rows)

    def pick(self, offsets: Sequence[int]) -> list[pb.Record]:
        """Return the records that it has at these ascending offsets. Raises BatchInvalid."""
        if offsets and offsets[-1] - offsets[0] == len(offsets) - 1:  # a range is far cheaper at once
            start = bisect_left(self.offsets, offsets[0])
            stop = bisect_left(self.offsets, offsets[-1] + 1)
            return self.decode(start, stop) if start < stop else []
        records = []
        for offset in offsets:
            position = bisect_left(self.offsets, offset)
            if position < len(self.offsets) and self.offsets[position] == offset:
                records += self.decode(position, position + 1)
        return records

    def _from_columns(self, columns: pb.Columns, start: int, stop: int) -> list[pb.Record]:
        count, first_ms = stop - start, self._first_timestamp_ms
        timestamps_ms = [first_ms + delta for delta in columns.timestamp_deltas_ms[start:stop]] or [first_ms] * count
        values = _with_nulls(columns.values[start:stop], columns.null_values, start)
        keys = _with_nulls(columns.keys[start:stop], columns.null_keys, start) or [None] * count
        records = self._records(start, values, keys, timestamps_ms)
        if headers := columns.headers:
            first = start
            last = stop
            if len(headers) < len(self.offsets):  # only some records have headers
                first, last = (bisect_left(headers, position, key=attrgetter("record")) for position in (start, stop))
            for one in headers[first:last]:
                append = records[one.record - start].headers.append
                for header in one.headers[:]:
                    append(header)
        return records

    def _from_kafka(self, data: bytes, start: int, stop: int) -> list[pb.Record]:
        if stop - start < len(self.offsets):
            self._positions = self._positions or array("I", record_positions(data, len(self.offsets)))
            data = data[self._positions[start] : self._positions[stop]]
        values, keys, times_ms, headers = decode_records(
            data, stop - start, self._first_timestamp_ms, self._headers_max
        )
        records = self._records(start, values, keys, times_ms)
        for record, pairs in zip(records, headers, strict=True):
            for name, value in pairs:
                record.headers.add(name=name, value=value)
        return records

    def _records(
        self, start: int, values: Sequence[bytes | None], keys: Sequence[bytes | None], timestamps_ms: Sequence[int]
    ) -> list[pb.Record]:
        add, epoch = pb.Rows().records.add, self._epoch  # a message that is made by itself takes far more memory
        offsets = self.offsets[start : start + len(values)]
        return [
            add(key=key, value=value, timestamp_ms=timestamp_ms, offset=offset, leader_epoch=epoch)
            for offset, value, key, timestamp_ms in zip(offsets, values, keys, timestamps_ms, strict=True)
        ]


class SerializedRows(NamedTuple):
    """Four lists of one entry per record."""

    keys: Sequence[bytes | None]
    are_tombstones: list[bool]
    timestamps_ms: list[int]
    rows: list[bytes]
    """Each is a serialized `Record` without its key."""


def _serialized(records: list[pb.Record]) -> SerializedRows:
    keys = [record.key if record.HasField("key") else None for record in records]
    for record in records:
        record.ClearField("key")
    return SerializedRows(
        keys,
        [not record.HasField("value") for record in records],
        [record.timestamp_ms for record in records],
        [record.SerializeToString() for record in records],
    )


def _as_record_fields(headers: pb.RecordHeaders) -> bytes | bytearray:
    """Serialize headers as part of a `Record`. There they have another field number, so only their tags change."""
    data = bytearray(headers.SerializeToString())
    del data[: (headers.record.bit_length() + 6) // 7 + bool(headers.record)]  # the position: a tag and a varint
    at = 0
    while at < len(data):
        data[at] = _RECORD_HEADERS_TAG
        if (size := data[at + 1]) > 0x7F:  # a varint of several bytes
            return pb.Record(headers=headers.headers).SerializeToString()
        at += 2 + size
    return data


def _with_nulls(items: Sequence[bytes], bitmap: bytes, start: int) -> Sequence[bytes | None]:
    if not bitmap:
        return items
    return [None if bitmap[index >> 3] >> (index & 7) & 1 else item for index, item in enumerate(items, start)]


def why_too_many(keys: Sequence[bytes]) -> str:
    """Return which limit the keys of one lookup exceed; empty if none."""
    if len(keys) > KEYS_MAX:
        return f"too many keys: a lookup takes at most {KEYS_MAX}"
    if sum(map(len, keys)) > KEYS_BYTES_MAX:
        return f"the keys are too large: a lookup takes at most {KEYS_BYTES_MAX >> 20} MiB of them"
    return ""
