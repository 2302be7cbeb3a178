"""Produce and InitProducerId. With acks=1 and acks=all alike, the response waits for the Raft commit."""

from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from quorumlog.node.api.kafka.producers import KafkaProducersApi
from quorumlog.node.api.observer import count_refused_batch
from quorumlog.node.api.records import RecordRules, is_throttling, record_rules
from quorumlog.node.listeners.kafka.batches import parse_batch
from quorumlog.node.listeners.kafka.call import Api, Call
from quorumlog.node.listeners.kafka.codec import Message
from quorumlog.node.listeners.kafka.errors import Code, code_of, text_of
from quorumlog.node.listeners.kafka.partitions import partition_number, topic_name
from quorumlog.node.listeners.kafka.produce.bad_records import find_bad_records
from quorumlog.node.listeners.kafka.produce.first_batches import Writer
from quorumlog.node.listeners.kafka.produce.message_sets import convert_message_set, is_message_set
from quorumlog.node.listeners.kafka.transactions import init_transactions
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import BatchHeader, BatchLimits, check_size, seal
from quorumlog.proto.errors import make_error
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.kafka_records import inflate_records, validate_records

THROTTLE_SECONDS: Final = 0.05
THROTTLE_SECONDS_MAX: Final = 10.0
_RECORD_BATCHES_FROM: Final = 3
_STORAGE_ERROR_FROM: Final = 4
_RECORD_ERRORS_FROM: Final = 8
_ANY_SIZE: Final = BatchLimits(1 << 32, 1 << 32, 1 << 32)
"""Sizes are checked once the producer is known."""
_PRODUCE_CODES: Final = {
    # Clients take this for success. It is no proof if the partition had forgotten the producer in between.
    Code.DUPLICATE_SEQUENCE_NUMBER: Code.OUT_OF_ORDER_SEQUENCE_NUMBER,
    Code.UNSUPPORTED_VERSION: Code.INVALID_RECORD,  # an unknown codec, or a reserved header
    Code.INVALID_REQUEST: Code.INVALID_TOPIC_EXCEPTION,  # an internal topic
}


class _Produce:
    """One Produce request."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._topics: list[Message] = []
        self._pending = 1
        """Batches without a result, and one more until all are submitted."""
        self._record_errors_left = call.node.config.request_items_max

    def steps(self) -> Iterator[float | None]:
        call = self._call
        call.blocks_pipeline = True
        # Waiting slows the producer down; an error could reorder one that is not idempotent.
        while is_throttling(call.api) and call.node.clock.now() < call.began + THROTTLE_SECONDS_MAX:
            yield THROTTLE_SECONDS
        call.context.reservation.request_bytes = 0  # keep all of it reserved until the response
        for topic in call.request.pop("topic_data"):
            results: list[Message] = []
            self._topics.append({"name": topic["name"], "partition_responses": results})
            for partition in topic["partition_data"]:
                results.append({"index": partition["index"]})
                yield from self._submit(topic_name(topic["name"]), partition["records"] or b"", results[-1])
                yield None
        call.blocks_pipeline = False
        self._finish_one()

    def _submit(self, topic: str, records: bytes, response: Message) -> Iterator[None]:
        call = self._call
        key = (topic, partition_number(response["index"]))
        if call.request["acks"] not in (0, 1, -1):
            response["error_code"] = Code.INVALID_REQUIRED_ACKS
            count_refused_batch(call.api.observer, pb.INVALID_REQUEST)
            return
        try:
            if call.version < _RECORD_BATCHES_FROM and is_message_set(records):
                header, payload = yield from self._in_slices(convert_message_set(records, call.node.limits))
            else:
                header, payload = parse_batch(records, _ANY_SIZE)
        except BatchInvalid as invalid:
            self._reject(topic, response, invalid)
            return
        writer = Writer(call.context.principal, *key, header.producer_id, header.producer_epoch)
        first = call.node.first_batches.on_batch(writer, header.base_sequence)
        rules = record_rules(call.api, topic)
        try:
            header = yield from self._validate(header, payload, rules.keys_required)
        except BatchInvalid as invalid:
            self._reject(topic, response, invalid)
            if first:
                call.node.first_batches.on_first_refused(writer, header, response["error_code"], call.node.clock.now())
            if invalid.code in (pb.BATCH_INVALID, pb.UNSUPPORTED_VERSION):
                yield from self._name_bad_records(header, payload, rules, response)
            return
        if (error := call.client.refusals.check(key, header, call.number, call.node.clock.now())) is not None:
            count_refused_batch(call.api.observer, error.code)
            self._fail(response, error)
            return
        request = pb.ProduceRequest(timeout_ms=max(0, call.request["timeout_ms"]))
        seal(header, payload, into=request.batches.add(topic=topic, partition=key[1]).batch)
        self._pending += 1
        # This keeps the payload until the result comes, so other topics go without.
        naming = self._name_bad_records(header, payload, rules, response) if rules.limits_timestamps else ()
        on_result = partial(self._on_result, writer, header, first, response, naming)
        call.api.produce(call.context, request, on_result, validated=True, any_start=first)

    def _name_bad_records(
        self, header: BatchHeader, payload: bytes, rules: RecordRules, response: Message
    ) -> Iterator[None]:
        if self._call.version >= _RECORD_ERRORS_FROM and self._call.request["acks"]:
            with suppress(BatchInvalid):  # a malformed batch is bad as a whole
                work = find_bad_records(header, payload, rules, self._call.node.limits, self._record_errors_left)
                response.update((yield from self._in_slices(work)))
                self._record_errors_left -= len(response["record_errors"])

    def _reject(self, topic: str, response: Message, invalid: BatchInvalid) -> None:
        count_refused_batch(self._call.api.observer, invalid.code)
        if self._call.request["acks"]:
            self._call.connection.link.warn(f"rejected a batch for topic {topic!r}: {invalid.message:.500}")
        self._fail(response, make_error(invalid.code, invalid.message, hint=invalid.hint or None))

    def _validate(self, header: BatchHeader, payload: bytes, keys_required: bool) -> Generator[None, None, BatchHeader]:
        limits = self._call.node.limits
        check_size(header, len(payload), limits)
        data = inflate_records(header.compression, payload, limits.inflated_size_bytes_max)
        slices = validate_records(data, header.count, header.first_timestamp_ms, limits.headers_max, keys_required)
        max_timestamp_ms = yield from self._in_slices(slices, len(data))
        return header._replace(max_timestamp_ms=max_timestamp_ms)  # not the client's own value: some send -1

    def _in_slices[T](self, work: Generator[int | None, None, T], size_bytes: int = 0) -> Generator[None, None, T]:
        """Pause where `work` yields. Meanwhile reserve the bytes that it yields, or else `size_bytes`."""
        reservation = self._call.context.reservation
        try:
            while True:
                held_bytes = next(work) or size_bytes
                if reservation.has_room:  # otherwise finish now, so that inflated batches cannot pile up
                    reservation.hold(held_bytes)
                    yield
                    reservation.release(held_bytes)
        except StopIteration as finished:
            result: T = finished.value
            return result

    def _on_result(
        self,
        writer: Writer,
        header: BatchHeader,
        first: bool,
        response: Message,
        naming: Iterable[None],
        result: pb.ProduceResult,
    ) -> None:
        call = self._call
        first_batches = self._call.node.first_batches
        if result.HasField("error"):
            error = result.error
            key = (writer.topic, writer.partition)
            now = call.node.clock.now()
            if error.code == pb.UNKNOWN_PRODUCER:
                older = KafkaProducersApi(call.api, call.context).may_have_written(*key, writer.producer_id)
                if first_batches.on_unknown(writer, header.base_sequence, now, may_have_written=older):
                    error = make_error(
                        pb.NOT_YET_AVAILABLE, error.message, hint="retry, earliest batch first", outcome=pb.NOT_APPENDED
                    )
            if error.code == pb.KEY_OUT_OF_ORDER and call.request["acks"]:  # librdkafka shows only the code
                call.connection.link.warn(f"rejected a batch: {text_of(error)}")
            call.client.refusals.add(key, header, error, call.client.requests_read, now)
            self._fail(response, error)
            if first:
                first_batches.on_first_refused(writer, header, response["error_code"], now)
            if error.invalid_timestamp:
                call.defer(partial(call.run, self._finish_after(naming)))
                return
        else:
            first_batches.on_appended(writer)
            response["base_offset"] = result.base_offset
            response["log_append_time_ms"] = result.append_time_ms or -1
            response["log_start_offset"] = result.log_start_offset
        self._finish_one()

    def _fail(self, response: Message, error: pb.Error) -> None:
        code = code_of(error)
        if code == Code.UNKNOWN_PRODUCER_ID and not self._call.from_librdkafka:
            # Java would retry until its delivery timeout. A log start offset ends that, but lets clients reuse
            # sequences within an epoch. This code makes them start a new epoch.
            code = Code.OUT_OF_ORDER_SEQUENCE_NUMBER
        if code == Code.KAFKA_STORAGE_ERROR and self._call.version < _STORAGE_ERROR_FROM:
            code = Code.NOT_LEADER_OR_FOLLOWER  # older clients do not retry a code that they do not know
        response.update(error_code=_PRODUCE_CODES.get(code, code), error_message=text_of(error))
        if not self._call.request["acks"]:  # only this makes such a producer refresh its metadata
            self._call.connection.link.close(f"a produce with acks=0 failed: {text_of(error)}")

    def _finish_after(self, steps: Iterable[None]) -> Iterator[None]:
        yield from steps
        self._finish_one()

    def _finish_one(self) -> None:
        self._pending -= 1
        if not self._pending:
            response = {"responses": self._topics}
            if not self._call.request["acks"]:
                self._call.count_refusals(response)
            self._call.reply(response if self._call.request["acks"] else None)


def _init_producer_id(call: Call) -> None:
    def on_response(response: pb.InitProducerResponse) -> None:
        if response.HasField("error"):
            call.reply({"error_code": Code.COORDINATOR_LOAD_IN_PROGRESS})
        else:
            call.reply({"producer_id": response.producer_id, "producer_epoch": response.producer_epoch})

    if call.request["transactional_id"]:
        init_transactions(call)
    else:
        KafkaProducersApi(call.api, call.context).init(on_response)


APIS: Final = (
    Api(
        key=0,
        name="Produce",
        versions=(0, 12),
        flexible_from=9,
        request="""
            transactional_id string 3+ null
            acks int16
            timeout_ms int32
            topic_data []
                name string
                partition_data []
                    index int32
                    records bytes null
        """,
        response="""
            responses []
                name string
                partition_responses []
                    index int32
                    error_code int16
                    base_offset int64 default=-1
                    log_append_time_ms int64 2+ default=-1
                    log_start_offset int64 5+ default=-1
                    record_errors [] 8+
                        batch_index int32
                        batch_index_error_message string null
                    error_message string 8+ null
            throttle_time_ms int32 1+
        """,
        handle=lambda call: call.run(_Produce(call).steps()),
        pipelined=True,
    ),
    Api(
        key=22,
        name="InitProducerId",
        versions=(0, 5),
        flexible_from=2,
        request="""
            transactional_id string null
            transaction_timeout_ms int32
            producer_id int64 3+ default=-1
            producer_epoch int16 3+ default=-1
        """,
        response="""
            throttle_time_ms int32
            error_code int16
            producer_id int64 default=-1
            producer_epoch int16 default=-1
        """,
        handle=_init_producer_id,
    ),
)
