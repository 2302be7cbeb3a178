"""Encodes pending batches for the wire."""

from quorumlog.core.producer.batch import PendingBatch
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import TRANSACTIONAL, encode_columns, header_for, seal
from quorumlog.proto.compression import INFLATED_RATIO_MAX, deflate

# Below this size compression costs more than it saves.
COMPRESS_BYTES_MIN = 1024


def encode(
    batch: PendingBatch,
    producer_id: int,
    compression: int,
    transactional: bool = False,
    into: pb.RecordBatch | None = None,
) -> pb.RecordBatch:
    """Build the wire batch with the current epoch and sequence, in `into` if given.

    The records are encoded only on the first attempt.
    """
    timestamps_ms = batch.timestamps_ms
    if batch.payload is None:
        payload = encode_columns(batch.values, batch.keys, batch.headers, timestamps_ms)
        batch.compression, batch.payload = compress(payload, compression)
    header = header_for(
        batch.count,
        first_timestamp_ms=timestamps_ms[0],
        max_timestamp_ms=max(timestamps_ms),
        flags=TRANSACTIONAL if transactional else 0,
        compression=batch.compression,
        producer_id=producer_id,
        producer_epoch=batch.epoch,
        base_sequence=batch.base_sequence,
    )
    return seal(header, batch.payload, into)


def compress(payload: bytes, compression: int) -> tuple[int, bytes]:
    """Return the codec and the payload to send: compressed only if that makes it smaller."""
    if compression != pb.NONE and len(payload) >= COMPRESS_BYTES_MIN:
        packed = deflate(compression, payload)
        if len(packed) < len(payload) <= INFLATED_RATIO_MAX * len(packed):
            return compression, packed
    return pb.NONE, payload
