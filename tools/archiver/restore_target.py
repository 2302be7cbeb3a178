"""The topic that `archive restore` writes to."""

from collections.abc import Iterator
from typing import Final

from quorumlog.aio.admin import Topics
from quorumlog.aio.producing.conditional import BATCH_BYTES_MAX
from quorumlog.aio.rpc.channels import Connection
from quorumlog.archive.rows import slice_columns
from quorumlog.common.mirrors.configs import SHORT_RETENTION_MS
from quorumlog.core.consumer.chunk import read_batch
from quorumlog.descriptions import TopicDescription
from quorumlog.errors import InvalidRequest, OffsetConflict, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import CONTROL, RecordColumns, encode_columns, header_for, seal
from quorumlog.proto.compression import deflate_within_ratio
from quorumlog.records import Offset, TopicPartition
from quorumlog.tools.archiver.source import Log, Source

BATCH_BYTES: Final = 512 << 10
BATCH_RECORDS: Final = 5000
PLAIN_BYTES_MAX: Final = 1 << 20
"""Batches up to this size stay uncompressed, because not every reader has the codecs.

A larger one is compressed: its record may have fitted into the original topic only in that form.
"""
_ITEM_BYTES: Final = 16
"""An upper bound on the bytes that encoding adds to a record, or to a header."""

_CREATION_CONFIGS: Final = {"retention.ms": "-1", "max.message.bytes": str(BATCH_BYTES_MAX)}
_NEEDED_CONFIGS: Final = {"cleanup.policy": "delete", "message.timestamp.type": "CreateTime", "retention.bytes": "-1"}
"""What an existing topic must have. With other values, it would drop records or replace their timestamps."""


async def create_target(source: Source, name: str, partitions: int, replicas: int | None) -> TopicDescription:
    """Create a topic that keeps its records until it is deleted, and takes any record that another topic took."""
    return await Topics(source.cluster).create(
        name, partitions=partitions, replicas=replicas, configs=_CREATION_CONFIGS, timeout=source.timeout
    )


def check_target(topic: TopicDescription, partitions: int) -> None:
    """Raise InvalidRequest if an existing topic cannot hold the records as they were."""
    if len(topic.partitions) < partitions:
        raise unfit(topic.name, f"has {len(topic.partitions)} partitions, and the archive has {partitions}")
    for name, needed in _NEEDED_CONFIGS.items():
        if topic.configs.get(name, needed) != needed:
            raise unfit(topic.name, f"has {name}={topic.configs[name]}")
    if 0 <= int(topic.configs.get("retention.ms", "-1")) < SHORT_RETENTION_MS:
        raise unfit(topic.name, "has a retention.ms of under an hour")


def unfit(name: str, cause: str) -> InvalidRequest:
    """Return the error for an existing topic that the restore must not write to."""
    return InvalidRequest(
        f"topic {name!r} exists and {cause}; nothing was changed",
        hint="give --as another name; to finish an interrupted restore, repeat its range, with absolute times",
    )


async def record_at(source: Source, log: Log, offset: int) -> RecordColumns | None:
    """Return the one record at an offset; None if there is none."""
    batch = await source.batch_at(log, Offset(offset))
    if batch is None or batch.flags & CONTROL:
        return None
    columns, offsets = read_batch(TopicPartition(log.topic, log.partition), batch)
    if offset not in offsets:
        return None
    index = offsets.index(offset)
    return slice_columns(columns, slice(index, index + 1))


def encode_batches(columns: RecordColumns) -> list[pb.RecordBatch]:
    """Cut records into batches. The cuts depend only on the records, so a repeated run makes the same ones."""
    batches = []
    for part in _batch_slices(columns):
        values, keys, timestamps_ms, headers = slice_columns(columns, part)
        sparse_headers = {index: pairs for index, pairs in enumerate(headers) if pairs}
        payload = encode_columns(values, keys, sparse_headers, timestamps_ms)
        codec, payload = _compressed_if_large(payload)
        header = header_for(
            len(values), first_timestamp_ms=timestamps_ms[0], max_timestamp_ms=max(timestamps_ms), compression=codec
        )
        batches.append(seal(header, payload))
    return batches


def _compressed_if_large(payload: bytes) -> tuple[int, bytes]:
    if len(payload) > PLAIN_BYTES_MAX:
        codec, packed = deflate_within_ratio(payload)
        if len(packed) < len(payload):
            return codec, packed
    return pb.NONE, payload


def _batch_slices(columns: RecordColumns) -> Iterator[slice]:
    first = 0
    batch_bytes = 0
    for index, (value, key, headers) in enumerate(zip(columns.values, columns.keys, columns.headers, strict=True)):
        record_bytes = _ITEM_BYTES + len(value or b"") + len(key or b"")
        for name, content in headers:
            record_bytes += _ITEM_BYTES + len(name) + len(content or b"")
        if index > first and (batch_bytes + record_bytes > BATCH_BYTES or index - first == BATCH_RECORDS):
            yield slice(first, index)
            first = index
            batch_bytes = 0
        batch_bytes += record_bytes
    yield slice(first, len(columns.values))


async def append_at(source: Source, log: Log, offset: int, batch: pb.RecordBatch) -> None:
    """Append a batch exactly at `offset`, so that neither a retry nor a second restore can store it twice."""
    data = pb.ConditionalBatch(expected_offset=offset, batch=batch)
    request = pb.ProduceRequest(
        batches=[pb.PartitionBatch(topic_id=log.topic_id, topic=log.topic, partition=log.partition, conditional=data)]
    )

    async def call(connection: Connection, seconds: float) -> None:
        result: pb.ProduceResult = (await connection.log.ProduceOnce(request, timeout=seconds)).results[0]
        if result.HasField("error"):
            raise from_wire(result.error)

    try:
        await source.cluster.ask_partition_leader(log.topic, log.partition, call, source.timeout)
    except OffsetConflict:
        # An attempt whose answer was lost may have stored it, also one of a run that was killed.
        stored = await source.batch_at(log, Offset(offset))
        if stored is None or (stored.base_offset, stored.crc) != (offset, batch.crc):
            raise InvalidRequest(
                f"something else has written to {log} at offset {offset}",
                hint="stop that, delete the topic and restore again; or give --as another name",
            ) from None
