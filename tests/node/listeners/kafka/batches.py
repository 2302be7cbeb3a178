"""Hand-made batches, and Produce and Fetch of partition 0 on a bare connection."""

import struct

from aiokafka.record.default_records import DefaultRecordBatchBuilder

from quorumlog.node.api.records import OPEN_LIMITS
from quorumlog.node.listeners.kafka.batches import parse_batch
from quorumlog.proto.batch import seal
from quorumlog.proto.crc32c import crc32c


def record_of(value):
    """For values of a few bytes."""
    record = bytes((0, 0, 0, 1, 2 * len(value))) + value + b"\0"
    return bytes((2 * len(record),)) + record


def batch_of(value=b"v", producer=(-1, -1, -1), *, count=1, attributes=0, payload=None, magic=2):
    """Like older sarama, it leaves the largest timestamp at -1."""
    covered = struct.pack(">hiqqqhii", attributes, count - 1, 5000, -1, *producer, count)
    covered += payload or record_of(value)
    return struct.pack(">qiibI", 0, len(covered) + 9, -1, magic, crc32c(covered)) + covered


def produce_fields(topic, batch, acks=-1, partition=0):
    return {"acks": acks, "topic_data": [{"name": topic, "partition_data": [{"index": partition, "records": batch}]}]}


def produce(wire, *arguments, **more):
    """The error code and the base offset."""
    (result,) = wire.call("Produce", 9, **produce_fields(*arguments, **more))["responses"][0]["partition_responses"]
    return result["error_code"], result["base_offset"]


def fetch_fields(topic, offset=0, wait_ms=0, **more):
    topics = [{"topic": topic, "partitions": [{"fetch_offset": offset, "partition_max_bytes": 1 << 20} | more]}]
    return {"max_wait_ms": wait_ms, "min_bytes": 1, "max_bytes": 1 << 20, "topics": topics}


def fetch(wire, *arguments, **more):
    return wire.call("Fetch", 12, **fetch_fields(*arguments, **more))["responses"][0]["partitions"][0]


def stored(records, codec=0):
    builder = DefaultRecordBatchBuilder(2, codec, False, -1, -1, -1, 1 << 30)
    for offset, (value, key, timestamp, headers) in enumerate(records):
        builder.append(offset, timestamp, key, value, list(headers))
    return seal(*parse_batch(bytes(builder.build()), OPEN_LIMITS))
