"""Packs surviving records into segments, each the payload of one SEGMENT entry.

A segment is a row of stored RECORDS entries with index 0. Their batches keep offsets, timestamps and leader epochs, may
have gaps, and belong to no producer or transaction.

Only Kafka's format can have gaps, but Kafka consumers get it as it is stored. AMQP messages must be converted for them,
so those stay in columns, one batch for each run of offsets.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from quorumlog.common.append_times import BATCH_SPAN_MS, has_event_times
from quorumlog.node.config.fields import INFLATED_SIZE_BYTES_MAX
from quorumlog.node.metadata.configs import MESSAGE_BYTES_MAX
from quorumlog.node.storage.log.entry import encode_entry
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.amqp_headers import ENVELOPE
from quorumlog.proto.batch import APPEND_TIME, BatchHeader, RecordColumns, encode_columns, header_of, pack_stored
from quorumlog.proto.compression import deflate
from quorumlog.proto.crc32c import crc32c
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.kafka_records import SLICE_RECORDS, decode_records, encode_record, inflate_records
from quorumlog.raft import EntryKind

SEGMENT_BYTES: Final = 256 << 10
"""A produce that arrives during a pass waits behind one segment at most."""
BATCH_BYTES: Final = 64 << 10
COPY_BYTES_MIN: Final = 8 << 10
"""A batch of this size that loses no record is not encoded again."""
EXPIRING_BATCH_SPAN_MS: Final = 3000
"""BATCH_SPAN_MS for topics to which retention.ms applies."""
_OFFSET_DELTA_MAX: Final = (1 << 31) - 2


class Segment(NamedTuple):
    """A payload and its row in the segment table, which lacks the index until the entry is appended."""

    payload: bytes
    row: internal_pb2.CompactedSegment


class SegmentWriter:
    """Takes records in offset order and puts full segments into `ready`.

    Args:
        span_ms: no segment covers more append time than this, so that retention can delete it whole. None: no limit.
        exact_times: each record keeps its own append time.
        has_other_partitions: so does a record whose timestamp cannot stand in for it, to decide between them.
    """

    def __init__(self, span_ms: int | None, *, exact_times: bool = False, has_other_partitions: bool = False) -> None:
        self.ready: list[Segment] = []
        self._span_ms = span_ms
        self._has_other_partitions = has_other_partitions
        merged_ms = BATCH_SPAN_MS if span_ms is None else min(span_ms, EXPIRING_BATCH_SPAN_MS)
        self._batch_span_ms = 1 if exact_times else merged_ms
        self._entries: list[bytes] = []
        self._row = internal_pb2.CompactedSegment()
        self._batch = pb.RecordBatch()  # the header of the open batch
        self._open_key: tuple[int, ...] = ()
        """The `_merge_key` of its sources."""
        self._records: list[bytes] = []
        self._records_bytes = 0

    def add(self, source: pb.RecordBatch, records: RecordColumns, offsets: Sequence[int], kept: Sequence[int]) -> None:
        """Add the records of a batch that are at the positions `kept`. Raises BatchInvalid."""
        if len(kept) == source.count and len(source.payload) >= COPY_BYTES_MIN:
            self.add_whole(source)
            return
        if (merge_key := self._merge_key(source)) != self._open_key:
            self._close_batch()
            self._open_key = merge_key
        batch = self._batch
        records = _with_missing_timestamps(source, records)
        for position in kept:
            offset = offsets[position]
            time_ms = records.timestamps_ms[position]
            headers = records.headers[position]
            size_bytes = len(records.values[position] or b"")
            is_amqp = headers and headers[0][0] == ENVELOPE and source.format == pb.COLUMNS
            form, delta_max = (pb.COLUMNS, len(self._records)) if is_amqp else (pb.KAFKA, _OFFSET_DELTA_MAX)
            differs = form != batch.format or (time_ms < 0) != (batch.first_timestamp_ms < 0)
            # A gap at the end of the source stays covered, so that the last segment ends where the pass does.
            last = source.base_offset + source.last_offset_delta if offset == offsets[-1] else offset
            if differs or last - batch.base_offset > delta_max or size_bytes > BATCH_BYTES:
                self._close_batch()
            if not self._records:
                batch.base_offset = offset
                batch.leader_epoch = source.leader_epoch
                batch.flags = source.flags
                batch.first_timestamp_ms = time_ms
                batch.max_timestamp_ms = time_ms
                batch.format = form
                batch.compression = pb.NONE
            batch.append_time_ms = source.append_time_ms
            batch.compression = source.compression or batch.compression
            batch.max_timestamp_ms = max(batch.max_timestamp_ms, time_ms)
            batch.last_offset_delta = last - batch.base_offset
            delta = offset - batch.base_offset
            self._records.append(encode_record(records, position, delta, batch.first_timestamp_ms))
            self._records_bytes += len(self._records[-1])
            if self._records_bytes >= BATCH_BYTES or len(self._records) >= SLICE_RECORDS:
                self._close_batch()

    def add_whole(self, source: pb.RecordBatch) -> None:
        """Add a batch without encoding it again. Raises BatchInvalid."""
        self._close_batch()
        self._add_entry(source, header_of(source), source.payload)

    def close(self) -> None:
        """Put the rest into `ready`. Raises BatchInvalid."""
        self._close_batch()
        self._close_segment()

    def _merge_key(self, batch: pb.RecordBatch) -> tuple[int, ...]:
        stamped = batch.flags & APPEND_TIME  # all records of such a batch have its append time as their timestamp
        span_ms = 1 if stamped or (self._has_other_partitions and has_event_times(batch)) else self._batch_span_ms
        return batch.leader_epoch, stamped, batch.append_time_ms // span_ms

    def _close_batch(self) -> None:
        if not self._records:
            return
        batch = self._batch
        data = b"".join(self._records)
        header = header_of(batch)._replace(count=len(self._records))
        self._records = []
        self._records_bytes = 0
        if batch.format == pb.COLUMNS:
            values, keys, times_ms, headers = decode_records(data, header.count, header.first_timestamp_ms, len(data))
            if len(payload := encode_columns(values, keys, dict(enumerate(headers)), times_ms)) <= MESSAGE_BYTES_MAX:
                self._add_entry(batch, header._replace(compression=pb.NONE), payload)
                return
        # Every client reads gzip. The producer's codec is for a huge record that gzip cannot shrink enough.
        for codec in (pb.GZIP, batch.compression) if batch.compression else (pb.NONE, pb.GZIP):
            if len(payload := deflate(codec, data)) <= MESSAGE_BYTES_MAX:
                break
        else:
            message = f"the record at offset {batch.base_offset + batch.last_offset_delta} is too large to copy"
            raise BatchInvalid(pb.RECORD_TOO_LARGE, message, "send a smaller value for its key")
        self._add_entry(batch, header._replace(format=pb.KAFKA, compression=codec), payload)

    def _add_entry(self, batch: pb.RecordBatch, header: BatchHeader, payload: bytes) -> None:
        header = header._replace(flags=header.flags & APPEND_TIME, producer_id=0, producer_epoch=0, base_sequence=0)
        stored = pack_stored(header, payload)
        span = header.last_offset_delta + 1
        time_ms = batch.append_time_ms
        entry = encode_entry(
            EntryKind.RECORDS, 0, 0, batch.leader_epoch, batch.base_offset, span, time_ms, stored, crc32c(stored)
        )
        later = self._span_ms is not None and time_ms // self._span_ms != self._row.append_time_ms // self._span_ms
        if later or self._row.size_bytes + len(entry) > SEGMENT_BYTES:
            self._close_segment()
        self._entries.append(entry)
        row = self._row
        row.end_offset = batch.base_offset + span
        row.append_time_ms = time_ms
        row.max_timestamp_ms = max(row.max_timestamp_ms, time_ms if header.flags else header.max_timestamp_ms)
        row.size_bytes += len(entry)

    def _close_segment(self) -> None:
        if self._entries:
            self.ready.append(Segment(b"".join(self._entries), self._row))
            self._entries = []
            self._row = internal_pb2.CompactedSegment()


def _with_missing_timestamps(source: pb.RecordBatch, records: RecordColumns) -> RecordColumns:
    """Kafka's "no timestamp" is -1, which decoding turns into 0. Decoding one millisecond later tells them apart."""
    if source.format != pb.KAFKA or 0 not in records.timestamps_ms:
        return records
    data = inflate_records(source.compression, source.payload, INFLATED_SIZE_BYTES_MAX)
    later = decode_records(data, source.count, source.first_timestamp_ms + 1, len(data))
    return records._replace(timestamps_ms=[time_ms - 1 for time_ms in later.timestamps_ms])
