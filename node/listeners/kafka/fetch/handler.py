"""Fetch."""

from collections.abc import Generator, Iterator
from typing import Final

from quorumlog.node.api.fetch_session import PartitionKey
from quorumlog.node.api.kafka.racks import is_lagging_follower
from quorumlog.node.api.quotas import limiter_of
from quorumlog.node.api.records import conversions_of, inflated, is_leader_compressed
from quorumlog.node.listeners.kafka.batches import empty_batch, kafka_slices, last_record, span_gap, to_kafka
from quorumlog.node.listeners.kafka.call import Api, Call
from quorumlog.node.listeners.kafka.codec import Message, ProtocolError
from quorumlog.node.listeners.kafka.errors import Code, text_of
from quorumlog.node.listeners.kafka.fetch.first_reads import note_fetch
from quorumlog.node.listeners.kafka.fetch.follower_reads import ReadRoute, route_of
from quorumlog.node.listeners.kafka.fetch.sessions import KafkaFetchSession, is_full
from quorumlog.node.listeners.kafka.partitions import check_epoch, partition_number, read_code_of
from quorumlog.node.transactions.markers import fills_gap
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import CONTROL
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.quotas import FETCH_BYTES

RESPONSE_BYTES_MAX: Final = 9 << 20
"""A little more than the broker reads for one fetch. Converted batches grow, so they are limited again here."""
HOLD_SECONDS: Final = 1.5
"""A fetch that would wait longer for its quota gets no records instead: a heartbeat may be behind it."""
EMPTY_SECONDS: Final = 0.25
_ZSTD_FROM: Final = 10
ROUTE_RETRY_SECONDS: Final = 0.05
_TOPIC_IDS_FROM: Final = 13
_EMPTY_BATCHES_FROM: Final = 11
"""Given only an empty batch, kafka-python 2.0 (Fetch 4) raises, and kafka-go (Fetch 10) loses its position."""
_OUT_OF_RANGE: Final = (1 << 63) - 1


def _fetch(call: Call) -> None:
    limiter = limiter_of(call.api, call.context.principal)
    sessions = call.node.fetch_sessions
    by_id = call.version >= _TOPIC_IDS_FROM
    note_fetch(call, by_id)
    session = sessions.begin(call.connection, call.context, call.request, by_id, call.began)
    if isinstance(session, Code):
        call.reply({"error_code": session})
    elif limiter is None or not (seconds := limiter.debt_seconds(FETCH_BYTES)):
        _read(call, session)
    else:
        limiter.throttled[FETCH_BYTES] += 1
        if seconds <= HOLD_SECONDS:
            call.after(seconds, lambda: _read(call, session))
        else:
            call.after(EMPTY_SECONDS, lambda: _reply(call, []))


def _reply(call: Call, topics: list[Message]) -> None:
    give_id = call.request["session_epoch"] == 0 and bool(topics)
    session_id = call.node.fetch_sessions.finish(call.connection, call.node.clock.now(), give_id=give_id)
    call.reply({"session_id": session_id, "responses": topics})


def _read(call: Call, session: KafkaFetchSession) -> None:
    if (route := route_of(call, session)) is None:
        call.after(ROUTE_RETRY_SECONDS, lambda: _read(call, session))
        return
    asked = call.request
    if (limiter := limiter_of(call.api, call.context.principal)) is not None:
        asked["max_bytes"] = limiter.cap(FETCH_BYTES, asked["max_bytes"])
    request = pb.FetchRequest(
        max_bytes=max(1, asked["max_bytes"]),
        max_wait_ms=max(0, asked["max_wait_ms"]) if asked["min_bytes"] > 0 and not route.redirects else 0,
        min_bytes=max(0, asked["min_bytes"]),
        kafka_batches=True,
        any_replica=route.in_rack,
    )
    changed = list(session.changed)
    session.changed = {}
    # Without room for a session, every request begins a new one, and its last partitions must not starve.
    first = call.number % len(changed) if changed and not session.told else 0
    for topic, number in changed[first:] + changed[:first]:
        wanted = session.wanted[topic, number]
        request.partitions.add(
            topic_id=topic if isinstance(topic, bytes) else b"",
            topic=topic if isinstance(topic, str) else "",
            partition=number,
            offset=wanted["fetch_offset"] if wanted["fetch_offset"] >= 0 else _OUT_OF_RANGE,
            max_bytes=max(1, wanted["partition_max_bytes"]),
            read_uncommitted=not asked["isolation_level"],
            gaps=pb.GAP_READ_ON if call.version >= _EMPTY_BATCHES_FROM else pb.GAP_WITH_RECORDS,
            merging=pb.MERGE_KEEPING_FLAGS,  # Kafka clients report the type of a timestamp
            skips_lost=True,  # after OFFSET_OUT_OF_RANGE, a reset to the earliest offset would come here again
            waits_for_archive=True,  # an error would end the long poll of the other partitions, again and again
        )
    call.on_cancel = session.reads.fetch(
        call.context, request, call.then(lambda found: call.run(_respond(call, session, route, found)))
    )


def _respond(call: Call, session: KafkaFetchSession, route: ReadRoute, found: pb.FetchResponse) -> Iterator[None]:
    if found.HasField("error"):
        raise ProtocolError(text_of(found.error))
    news: dict[PartitionKey, Message] = {}
    left_bytes = min(max(1, call.request["max_bytes"]), RESPONSE_BYTES_MAX)
    room_bytes = left_bytes
    for count, fetched in enumerate(found.partitions, 1):
        key = fetched.topic_id if session.by_id else fetched.topic, fetched.partition
        wanted = session.wanted[key]
        before = session.told.get(key)
        if route.in_rack and not fetched.error.code and is_lagging_follower(call.api, key):
            fetched.error.code = pb.NOT_LEADER
        response = _describe(call, wanted, fetched)
        session.told[key] = response
        if key in route.redirects and "error_code" not in response:
            response = response | {"preferred_read_replica": route.redirects[key], "records": b""}
        elif left_bytes > 0 and fetched.batches and "error_code" not in response:
            limit = min(left_bytes, wanted["partition_max_bytes"])
            response = response.copy()
            left_bytes -= yield from _add_records(call, fetched, wanted["fetch_offset"], limit, response)
        if "error_code" in response or "records" in response:
            session.changed[key] = None  # it is read again, after those that got no turn
        if key in session.changed or response != before:
            news[key] = response
        if not count % 256:
            yield
    if (limiter := limiter_of(call.api, call.context.principal)) is not None:
        limiter.charge(FETCH_BYTES, room_bytes - left_bytes)
    _reply(call, _list_all(call.request, session, news) if is_full(call.request) else _list_news(session, news))


def _list_all(request: Message, session: KafkaFetchSession, news: dict[PartitionKey, Message]) -> list[Message]:
    """A partition that the request repeats gets its records once."""
    topics = []
    for topic in request["topics"]:
        name = session.topic_key(topic)
        keys = [(name, partition_number(one["partition"])) for one in topic["partitions"]]
        topics.append(topic | {"partitions": [news.pop(key, session.told[key]) for key in keys]})
    return topics


def _list_news(session: KafkaFetchSession, news: dict[PartitionKey, Message]) -> list[Message]:
    topics: dict[bytes | str, list[Message]] = {}
    for (topic, _), response in news.items():
        topics.setdefault(topic, []).append(response)
    return [{"topic_id" if session.by_id else "topic": topic, "partitions": some} for topic, some in topics.items()]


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
    """Add batches until the limit is reached, and return their size.

    The markers in the gaps of a mirrored log are left out, because some clients would deliver them as records.
    """
    chunks: list[bytes] = response.setdefault("records", [])
    size_bytes = 0
    reservation = call.context.reservation
    batches = [batch for batch in fetched.batches if not fills_gap(batch)]
    last = fetched.batches[-1]
    if not batches:
        chunks += empty_batch(last)
        return len(chunks[0])
    last_offset = batches[-1].base_offset + batches[-1].last_offset_delta
    ends_in_gap = fills_gap(last)
    try:
        for stored in batches:
            inflates = stored.format == pb.KAFKA and stored.compression and _may_lack_codec(call, fetched, stored)
            batch = inflated(stored) if inflates else stored
            converts = inflates or stored.format != pb.KAFKA
            # An inflated batch can be large and is not reserved, so there is no pause while one is open.
            for header, payload in _in_kafka_format(call, fetched, batch, offset, limit):
                if chunks and converts and size_bytes + len(payload) > limit:
                    return size_bytes
                chunks += (span_gap(header, payload, last_offset, last) if ends_in_gap else header, payload)
                reservation.hold(len(payload))
                size_bytes += len(header) + len(payload)
                if size_bytes >= limit:
                    break
                if batch.format != pb.KAFKA and batch.compression == pb.NONE:
                    yield
            if converts or not len(chunks) % 256:
                yield
            if size_bytes >= limit or (converts and not reservation.has_room):
                break
    except BatchInvalid as invalid:
        if not chunks:
            call.connection.link.warn(f"cannot convert offset {offset} of {fetched.topic!r}: {invalid.message}")
            response["error_code"] = Code.CORRUPT_MESSAGE
    return size_bytes


def _may_lack_codec(call: Call, fetched: pb.FetchedPartition, batch: pb.RecordBatch) -> bool:
    """Java and librdkafka come with all codecs. Other clients, such as kafka-python, need extras for all but gzip."""
    if batch.compression == pb.ZSTD and call.version < _ZSTD_FROM:
        return True
    has_codec = batch.compression == pb.GZIP or call.from_java or call.from_librdkafka
    return not has_codec and is_leader_compressed(call.api, fetched)


def _in_kafka_format(
    call: Call, fetched: pb.FetchedPartition, batch: pb.RecordBatch, offset: int, limit: int
) -> Iterator[tuple[bytes, ...]]:
    if batch.base_offset + batch.last_offset_delta < offset:  # see GAP_WITH_RECORDS
        return iter([last_record(batch)])
    if batch.format == pb.KAFKA or batch.flags & CONTROL:
        return to_kafka(batch, offset, limit)
    return (one.chunks for one in conversions_of(call.api).slices(fetched, batch, offset, limit, kafka_slices))


APIS: Final = (
    Api(
        key=1,
        name="Fetch",
        versions=(4, 18),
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
