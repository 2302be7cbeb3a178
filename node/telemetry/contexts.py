"""Finds the W3C contexts that records carry. What is wrong with a batch is not for this to say."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from quorumlog.node.broker.limits import OPEN_LIMITS
from quorumlog.proto import client_pb2
from quorumlog.proto.columns import TRACE_HEADER, parse_columns
from quorumlog.proto.compression import CodecUnavailable, inflate
from quorumlog.proto.invalid import BatchInvalid

_NAME: Final = TRACE_HEADER.encode()


def contexts_in(records: client_pb2.RecordBatch | client_pb2.Rows) -> Iterator[bytes]:
    """The values of their `TRACE_HEADER`, in order."""
    for record in _with_headers(records):
        for header in record.headers:
            if header.name == TRACE_HEADER:
                yield header.value


def _with_headers(
    records: client_pb2.RecordBatch | client_pb2.Rows,
) -> Iterable[client_pb2.Record | client_pb2.RecordHeaders]:
    if isinstance(records, client_pb2.Rows):
        return records.records
    limits = OPEN_LIMITS
    try:
        payload = inflate(records.compression, records.payload, limits.inflated_size_bytes_max, limits.ratio_max)
        return parse_columns(payload, records.count).headers if _NAME in payload else ()
    except (BatchInvalid, CodecUnavailable):
        return ()
