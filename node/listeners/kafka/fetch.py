"""Fetch. There are no fetch sessions: session id 0 tells clients to send full requests."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from itertools import islice
from typing import Final

from quorumlog.node.api.quotas import limiter_of
from quorumlog.node.listeners.kafka.batches import to_kafka
from quorumlog.node.listeners.kafka.call import Api, Call
from quorumlog.node.listeners.kafka.codec import Message, ProtocolError
from quorumlog.node.listeners.kafka.errors import Code, text_of
from quorumlog.node.listeners.kafka.partitions import check_epoch, partition_number, read_code_of, topic_name
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.quotas import FETCH_BYTES

RESPONSE_BYTES_MAX: Final = 9 << 20
"""A little more than the broker reads for one fetch. Converted batches grow, so they are limited again here."""
HOLD_SECONDS: Final = 1.5
"""A fetch that would wait longer for its quota gets no records instead: a heartbeat may be behind it."""
EMPTY_SECONDS: Final = 0.25
_TOPIC_IDS_FROM: Final = 13
_OUT_OF_RANGE: Final = (1 << 63) - 1


def _fetch(call: Call) -> None:
    limiter = limiter_of(call.api, call.context.principal)
    if call.request["session_epoch"] > 0:
        call.reply({"error_code": Code.FETCH_SESSION_ID_NOT_FOUND})
    elif limiter is None or not (seconds := limiter.debt_seconds(FETCH_BYTES)):
        _read(call)
    else:
        limiter.throttled[FETCH_BYTES] += 1
        if seconds <= HOLD_SECONDS:
            call.after(seconds, lambda: _read(call))
        else:
            call.after(EMPTY_SECONDS, lambda: call.reply({"responses": []}))


def _read(call: Call) -> None:
    asked = call.request
    if (limiter := limiter_of(call.api, call.context.principal)) is not None:
        asked["max_bytes"] = limiter.cap(FETCH_BYTES, asked["max_bytes"])
    request = pb.FetchRequest(
        max_bytes=max(1, asked["max_bytes"]),
        max_wait_ms=max(0, asked["max_wait_ms"]) if asked["min_bytes"] > 0 else 0,
        min_bytes=max(0, asked["min_bytes"]),
        kafka_batches=True,
    )
    for topic in asked["topics"]:
        for wanted in topic["partitions"]:
            request.partitions.add(
                topic_id=topic["topic_id"] if call.version >= _TOPIC_IDS_FROM else b"",
                topic=topic_name(topic["topic"]),
                partition=partition_number(wanted["partition"]),
                offset=wanted["fetch_offset"] if wanted["fetch_offset"] >= 0 else _OUT_OF_RANGE,
                max_bytes=max(1, wanted["partition_max_bytes"]),
                read_uncommitted=not asked["isolation_level"],
            )
    call.on_cancel = call.api.fetch(call.context, request, call.then(lambda found: call.run(_respond(call, found))))


def _respond(call: Call, found: pb.FetchResponse) -> Iterator[None]:
    if found.HasField("error"):
        raise ProtocolError(text_of(found.error))
    topics = call.request["topics"]
    wanted = [partition for topic in topics for partition in topic["partitions"]]
    responses = [_describe(call, *pair) for pair in zip(wanted, found.partitions, strict=True)]
    left_bytes = room_bytes = min(max(1, call.request["max_bytes"]), RESPONSE_BYTES_MAX)
    for step in range(len(wanted)):
        index = (call.number + step) % len(wanted)  # so that the last partitions do not starve
        fetched, response = found.partitions[index], responses[index]
        if left_bytes > 0 and fetched.batches and "error_code" not in response:
            limit = min(left_bytes, wanted[index]["partition_max_bytes"])
            left_bytes -= yield from _add_records(call, fetched, wanted[index]["fetch_offset"], limit, response)
    if (limiter := limiter_of(call.api, call.context.principal)) is not None:
        limiter.charge(FETCH_BYTES, room_bytes - left_bytes)
    ordered = iter(responses)
    call.reply({"responses": [one | {"partitions": list(islice(ordered, len(one["partitions"])))} for one in topics]})


def _describe(call: Call, wanted: Message, fetched: pb.FetchedPartition) -> Message:
    error = fetched.error
    code = check_epoch(wanted["current_leader_epoch"], fetched.leader_epoch or error.leader_epoch)
    if error.code == pb.UNKNOWN_TOPIC and call.version >= _TOPIC_IDS_FROM:
        code = Code.UNKNOWN_TOPIC_ID
    if code or error.code:
        return {"partition_index": wanted["partition"], "error_code": code or read_code_of(error)}
    return {
        "partition_index": wanted["partition"],
        "high_watermark": fetched.high_watermark,
        "last_stable_offset": fetched.last_stable_offset,
        "log_start_offset": fetched.log_start_offset,
        # The node has left the aborted records out, so the client has nothing to filter.
        "aborted_transactions": () if call.request["isolation_level"] else None,
    }


def _add_records(
    call: Call, fetched: pb.FetchedPartition, offset: int, limit: int, response: Message
) -> Generator[None, None, int]:
    """Add batches until the limit is reached, and return their size."""
    chunks: list[bytes] = response.setdefault("records", [])
    size_bytes, reservation = 0, call.context.reservation
    try:
        for batch in fetched.batches:
            # An inflated batch can be large and is not reserved, so there is no pause while one is open.
            for header, payload in to_kafka(batch, offset, limit - size_bytes):
                chunks += (header, payload)
                reservation.hold(len(payload))
                size_bytes += len(header) + len(payload)
                if size_bytes >= limit:
                    break
                if batch.format != pb.KAFKA and batch.compression == pb.NONE:
                    yield
            if batch.format != pb.KAFKA or not len(chunks) % 256:
                yield
            if size_bytes >= limit or not (batch.format == pb.KAFKA or reservation.has_room):
                break
    except BatchInvalid as invalid:
        if not chunks:
            call.connection.link.warn(f"cannot convert offset {offset} of {fetched.topic!r}: {invalid.message}")
            response["error_code"] = Code.CORRUPT_MESSAGE
    return size_bytes


APIS: Final = (
    Api(
        key=1,
        name="Fetch",
        versions=(4, 16),
        flexible_from=12,
        request="""
            replica_id int32 0-14 default=-1
            max_wait_ms int32
            min_bytes int32
            max_bytes int32
            isolation_level int8
            session_id int32 7+
            session_epoch int32 7+ default=-1
            topics []
                topic string 0-12
                topic_id uuid 13+
                partitions []
                    partition int32
                    current_leader_epoch int32 9+ default=-1
                    fetch_offset int64
                    last_fetched_epoch int32 12+ default=-1
                    log_start_offset int64 5+ default=-1
                    partition_max_bytes int32
            forgotten_topics_data [] 7+
                topic string 7-12
                topic_id uuid 13+
                partitions []int32
            rack_id string 11+
        """,
        # Empty `records` are never null, which some clients cannot read (KAFKA-18646).
        response="""
            throttle_time_ms int32
            error_code int16 7+
            session_id int32 7+
            responses []
                topic string 0-12
                topic_id uuid 13+
                partitions []
                    partition_index int32
                    error_code int16
                    high_watermark int64 default=-1
                    last_stable_offset int64 default=-1
                    log_start_offset int64 5+ default=-1
                    aborted_transactions [] null
                        producer_id int64
                        first_offset int64
                    preferred_read_replica int32 11+ default=-1
                    records bytes null=0+
        """,
        handle=_fetch,
    ),
)
