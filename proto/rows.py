"""Plain rows, for clients that have nothing but generated code: the node packs them into a batch, and unpacks one."""

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import (
    TRANSACTIONAL,
    BatchLimits,
    encode_columns,
    header_for,
    offsets_of,
    open_headers_apart,
    seal,
)
from quorumlog.proto.invalid import BatchInvalid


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
    columns, headers = open_headers_apart(batch, limits)
    rows = pb.Rows().records  # a message that is made by itself takes far more memory
    add, epoch = rows.add, batch.leader_epoch
    records = [
        add(key=key, value=value, timestamp_ms=timestamp_ms, offset=offset, leader_epoch=epoch)
        for offset, value, key, timestamp_ms, _ in zip(offsets_of(batch, limits), *columns, strict=True)
    ]
    for one in headers:
        for header in one.headers[:]:
            records[one.record].headers.append(header)
    return records
