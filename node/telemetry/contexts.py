"""Finds the W3C contexts that records carry. What is wrong with a batch is not for this to say.

It runs on the loop, also for batches that nobody has checked: so it opens little, and looks at few headers.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from google.protobuf.message import DecodeError

from quorumlog.proto import client_pb2
from quorumlog.proto.columns import TRACE_HEADER
from quorumlog.proto.compression import INFLATED_RATIO_MAX, CodecUnavailable, inflate
from quorumlog.proto.invalid import BatchInvalid

OPENED_SIZE_BYTES_MAX: Final = 2 << 20
HEADERS_MAX: Final = 4096
"""Of one batch, and as many records."""

_NAME: Final = TRACE_HEADER.encode()


def contexts_in(records: client_pb2.RecordBatch | client_pb2.Rows) -> Iterator[bytes]:
    """The values of their `TRACE_HEADER`, in order."""
    headers = (header for record in islice(_with_headers(records), HEADERS_MAX) for header in record.headers)
    return (header.value for header in islice(headers, HEADERS_MAX) if header.name == TRACE_HEADER)


def _with_headers(
    records: client_pb2.RecordBatch | client_pb2.Rows,
) -> Iterable[client_pb2.Record | client_pb2.RecordHeaders]:
    if isinstance(records, client_pb2.Rows):
        return records.records
    try:
        payload = inflate(records.compression, records.payload, OPENED_SIZE_BYTES_MAX, INFLATED_RATIO_MAX)
        # From the end, where headers are; and where there are none it takes half as long as `in`.
        worth_it = len(payload) <= OPENED_SIZE_BYTES_MAX and payload.rfind(_NAME) >= 0
        return client_pb2.Columns.FromString(payload).headers if worth_it else ()
    except (BatchInvalid, CodecUnavailable, DecodeError):
        return ()
