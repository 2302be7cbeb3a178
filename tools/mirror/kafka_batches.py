"""Takes the committed batches out of a Kafka fetch, without opening them."""

from collections.abc import Iterable

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import kafka_records as kafka
from quorumlog.proto.batch import APPEND_TIME, BatchHeader, seal
from quorumlog.proto.crc32c import crc32c
from quorumlog.tools.mirror.source import Fetched, MirrorError


def committed_batches(data: bytes, aborted: Iterable[tuple[int, int]], before: Fetched) -> Fetched:
    """Continue `before`. `aborted` has the producer id and first offset of transactions. The last batch may be cut off.

    Epochs count from 1. An unreadable batch ends the result, or raises MirrorError if it is the first.
    """
    batches, end, epoch, at = [], before.end, before.epoch, 0
    upcoming, aborting = sorted(aborted, key=lambda one: -one[1]), set[int]()
    while len(data) - at >= kafka.BATCH_PREFIX.size:
        base, length, leader_epoch, magic, crc = kafka.BATCH_PREFIX.unpack_from(data, at)
        start, stop = at + kafka.BATCH_HEADER_BYTES, at + kafka.LENGTH_END + length
        if stop > len(data):
            break
        covered, payload = data[at + kafka.BATCH_PREFIX.size : start], data[start:stop]
        if magic != kafka.MAGIC or stop < start or crc32c(payload, crc32c(covered)) != crc:
            if end > before.end:
                break
            raise _unreadable(end, "has a format older than Kafka 0.11" if 0 <= magic < kafka.MAGIC else "is damaged")
        attributes, last_delta, first_ms, max_ms, producer_id, _, _, count = kafka.BATCH_COVERED.unpack(covered)
        if min(base, last_delta, count) < 0 or base >> 62:
            raise _unreadable(end, "is damaged")
        at, end, epoch = stop, max(end, base + last_delta + 1), max(0, leader_epoch + 1)
        while upcoming and upcoming[-1][1] <= base + last_delta:
            aborting.add(upcoming.pop()[0])
        if attributes & kafka.CONTROL_BIT:
            aborting.discard(producer_id)
        elif count and not (attributes & kafka.TRANSACTIONAL_BIT and producer_id in aborting):
            flags, codec = APPEND_TIME if attributes & kafka.APPEND_TIME_BIT else 0, attributes & kafka.CODEC_MASK
            header = BatchHeader(pb.KAFKA, flags, codec, count, last_delta, first_ms, max_ms, 0, 0, 0)
            batches.append(seal(header, payload, pb.RecordBatch(base_offset=base, append_time_ms=max_ms)))
    return Fetched(batches, end, before.log_start, epoch)


def _unreadable(offset: int, why: str) -> MirrorError:
    hint = "delete the records up to there at the source, or copy this topic with MirrorMaker 2"
    return MirrorError(f"the batch at offset {offset} {why}", hint=hint)
