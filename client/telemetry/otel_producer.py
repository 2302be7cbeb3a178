"""A producer that begins traces, and counts.

A span costs many times what a `send` does. So a record has one where it is sent within a span of the program, whose
sampler has decided on that price; of the others only a few in each second begin a trace.
"""

import math
from functools import partial

from opentelemetry import trace
from opentelemetry.trace import Span, SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.producer import Producer
from quorumlog.clock import monotonic
from quorumlog.durations import When
from quorumlog.errors import QuorumlogError
from quorumlog.futures import BatchCompletion, BulkFuture, SendFuture
from quorumlog.pending import RECORD_OVERHEAD_BYTES, Headers, headers_size_bytes
from quorumlog.producer_core import ProducerSettings
from quorumlog.proto import telemetry as names
from quorumlog.proto.columns import TRACE_HEADER
from quorumlog.send_plan import Chunk, check_record
from quorumlog.telemetry.otel_instruments import Instruments

ROOT_PAUSE_SECONDS = 0.1
"""Between two traces that a producer begins by itself."""

_W3C = TraceContextTextMapPropagator()


class TracedProducer(Producer):
    """A span lasts from the buffer to the outcome. That of a try which has to wait is never ended, so never sent."""

    def __init__(self, cluster: Cluster, settings: ProducerSettings, instruments: Instruments) -> None:
        super().__init__(cluster, settings)
        self._instruments = instruments
        self._root_at = -math.inf

    def try_send(
        self,
        topic: str,
        value: bytes | None,
        *,
        key: bytes | None = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp: When | None = None,
    ) -> SendFuture | None:
        """See Producer."""
        span = self._begin(topic)
        if span is not None:
            headers = self._carrying(span, topic, value, key, headers)
        future = super().try_send(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)
        if future is not None and (span is not None or future._index == 0):
            self._follow(span, future._batch, future._index, 1)
        return future

    def try_extend(
        self, topic: str, chunk: Chunk, timestamp: When | None, first_headers: Headers = ()
    ) -> tuple[BatchCompletion, int, int] | None:
        """See Producer. The first record carries the context for all."""
        span = self._begin(topic)
        if span is not None:
            key = None if chunk.keys is None else chunk.keys[0]
            first_headers = self._carrying(span, topic, chunk.values[0], key, first_headers)
        part = super().try_extend(topic, chunk, timestamp, first_headers)
        if part is not None:
            self._follow(span, *part)
        return part

    def _begin(self, topic: str) -> Span | None:
        if trace.get_current_span() is trace.INVALID_SPAN and monotonic() < self._root_at:
            return None
        attributes = {**names.operation("send", topic), names.CLIENT: self._cluster.client_id}
        return self._instruments.tracer.start_span(f"send {topic}", kind=SpanKind.PRODUCER, attributes=attributes)

    def _follow(self, span: Span | None, batch: BatchCompletion, start: int, count: int) -> None:
        if start == 0:
            batch.on_done(partial(self._count, batch, monotonic()))
        if span is not None:
            self._root_at = monotonic() + ROOT_PAUSE_SECONDS
            if span.is_recording():
                batch.on_done(partial(_end, span, batch, start, count))

    def _count(self, whole: BatchCompletion, began: float) -> None:
        for batch, _, count in whole.pieces(0, len(whole.timestamps_ms)):
            attributes = names.operation("send", batch.topic)
            if batch.error is not None:
                attributes[names.ERROR] = _error_type(batch.error)
            self._instruments.sent.add(count, attributes)
            self._instruments.duration.record(monotonic() - began, attributes)

    def _carrying(self, span: Span, topic: str, value: object, key: object, headers: Headers) -> Headers:
        """Return the headers with the span's context, in the place of one that a forwarded record has brought. Without
        it where that would be too much: whether a record is delivered must not depend on whether it is traced."""
        carrier: dict[str, str] = {}
        if span.is_recording() or trace.get_current_span() is not trace.INVALID_SPAN:
            _W3C.inject(carrier, trace.set_span_in_context(span))
        if not carrier or self._core is None:
            return headers
        traced = (
            *(pair for pair in headers if pair[0] != TRACE_HEADER),
            (TRACE_HEADER, carrier["traceparent"].encode()),
        )
        size_bytes = sum(len(part or b"") for part in check_record(value, key)) + headers_size_bytes(traced)
        return traced if self._core.fits(topic, RECORD_OVERHEAD_BYTES + size_bytes) else headers


def _end(span: Span, batch: BatchCompletion, start: int, count: int) -> None:
    future = BulkFuture([(batch, start, count)])
    span.set_attribute(names.PARTITION, str(batch.partition))
    if count > 1:
        span.set_attribute(names.COUNT, count)
    if (error := future.exception()) is not None:
        span.set_attribute(names.ERROR, _error_type(error))
        span.set_status(StatusCode.ERROR, str(error))
    else:
        span.set_attribute(names.OFFSET, future.result()[0].base_offset)
    span.end()


def _error_type(error: QuorumlogError) -> str:
    """Return the cause: every error of a batch is a DeliveryFailed."""
    return type(error.__cause__ or error).__name__
