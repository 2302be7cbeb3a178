"""Encodes archived records as batches in Kafka's format, which all readers of a node can be given as they are."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

from quorumlog.archive.append_runs import AppendRun
from quorumlog.archive.footer import Footer
from quorumlog.archive.rows import Rows, slice_columns
from quorumlog.common.append_times import CLOCK_SKEW_MS, UNKNOWN_MS
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_headers import with_plain_headers
from quorumlog.proto.batch import APPEND_TIME, MakeBatch, header_for, seal
from quorumlog.proto.compression import deflate
from quorumlog.proto.kafka_records import encode_at_offsets

RECORDS_MAX: Final = 500
"""The length of a list from `Consumer.batches`, which does not split a batch."""
SIZE_BYTES_MAX: Final = 128 << 10
"""A single record may be larger."""
PLAIN_BYTES_MAX: Final = 16 << 20
"""A larger record was stored compressed, and fits a response only so."""
_OFFSET_DELTA_MAX: Final = 2**31 - 2


def add_batches(rows: Rows, footer: Footer, make: MakeBatch, *, has_append_times: bool) -> None:
    """Fill one batch from `make` for each run of records, which are from the file with this footer.

    `has_append_times` says that each record's timestamp is its append time.
    """
    offsets, epochs, columns = rows
    columns = with_plain_headers(columns)
    start = 0
    count_max = RECORDS_MAX
    while start < len(offsets):
        stop = min(start + count_max, len(offsets))
        stop = bisect_right(epochs, epochs[start], start, stop)  # epochs never fall
        stop = bisect_right(offsets, offsets[start] + _OFFSET_DELTA_MAX, start, stop)
        run = _run_at(footer, offsets[start])
        stop = bisect_left(offsets, run.end, start, stop)
        if has_append_times:  # readers then take the batch's time for all its records
            stop = _end_of_equal(columns.timestamps_ms, start, stop)
        encoded = encode_at_offsets(slice_columns(columns, slice(start, stop)), offsets[start:stop])
        count = max(1, bisect_right(list(accumulate(map(len, encoded))), SIZE_BYTES_MAX))
        # What does not fit is encoded again, so expect records of the same size.
        count_max = count if count < len(encoded) else min(count + 1 + count // 8, RECORDS_MAX)
        times_ms = columns.timestamps_ms[start : start + count]
        header = header_for(count, first_timestamp_ms=times_ms[0], max_timestamp_ms=max(times_ms))
        header = header._replace(format=pb.KAFKA, last_offset_delta=offsets[start + count - 1] - offsets[start])
        payload = b"".join(encoded[:count])
        if len(payload) > PLAIN_BYTES_MAX:
            payload = deflate(pb.GZIP, payload, fast=True)
            header = header._replace(compression=pb.GZIP)
        if has_append_times:
            header = header._replace(flags=APPEND_TIME)
        batch = make(base_offset=offsets[start], leader_epoch=epochs[start])
        if has_append_times:
            batch.append_time_ms = times_ms[0]
        elif run.appended_ms == UNKNOWN_MS and header.max_timestamp_ms > footer.append_time_ms + CLOCK_SKEW_MS:
            batch.append_time_ms = footer.append_time_ms  # no times of sending, in a file of 0.7
        else:
            batch.append_time_ms = run.appended_ms
        seal(header, payload, batch)
        start += count


def _run_at(footer: Footer, offset: int) -> AppendRun:
    index = bisect_right(footer.append_runs, offset, key=lambda run: run.end)
    return footer.append_runs[index] if index < len(footer.append_runs) else AppendRun(footer.end, UNKNOWN_MS)


def _end_of_equal(times_ms: Sequence[int], start: int, stop: int) -> int:
    return next((index for index in range(start, stop) if times_ms[index] != times_ms[start]), stop)
