"""A consumer that continues its records' traces, and reports metrics.

The handler is whatever the program does between two records, so that is the span: it is the current one from when a
record is handed out until the next one is asked for, or the consumer is closed.
"""

import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from types import TracebackType
from typing import NamedTuple

from opentelemetry import context, trace
from opentelemetry.trace import Link, Span, SpanContext, SpanKind, StatusCode

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.consumer import Consumer
from quorumlog.aio.consuming.subscription import ConsumerSettings
from quorumlog.aio.telemetry.otel_context import sender_of, with_baggage
from quorumlog.aio.telemetry.otel_instruments import Instruments
from quorumlog.proto import telemetry as names
from quorumlog.records import Record
from quorumlog.util.durations import Timeout

LOCKED_SECONDS = 0.5
"""How long a close waits for its last span to end."""

_HANDLING = context.create_key("quorumlog.handling")


class _Handling(NamedTuple):
    span: Span
    before: context.Context


class TracedConsumer(Consumer):
    """Records that carry no context have no span. A signal handler that raises in here leaves no record out."""

    def __init__(self, cluster: Cluster, settings: ConsumerSettings, instruments: Instruments) -> None:
        super().__init__(cluster, settings)
        self._instruments = instruments
        self._handling: _Handling | None = None
        self._topic = ""
        self._uncounted = 0
        """Records of `_topic` not yet counted. Updating an OpenTelemetry counter for each would be too slow."""
        self._uncounted_values: list[bytes | None] = []

    def take_record(self) -> Record | None:
        """See Consumer."""
        if self._handling is not None:
            _end_span(self._handling)
            self._handling = None
        record = super().take_record()
        if record is None:
            self._count()
            return None
        try:
            self._topic = record.topic
            self._uncounted += 1
            if record.headers:
                self._begin_span([record])
            return record
        except BaseException:
            self._take_back()
            raise

    def take_list(self, max_records: int | None) -> list[Record]:
        """See Consumer."""
        self._finish()
        records = super().take_list(max_records)
        try:
            if records:
                self._topic, self._uncounted = records[0].topic, len(records)
                self._begin_span(records)
            return records
        except BaseException:
            self._take_back()
            raise

    def begin_handling(self, records: list[Record]) -> None:
        """See Consumer."""
        self._finish()
        for self._topic, self._uncounted in Counter(record.topic for record in records).items():
            self._count()
        self._begin_span(records)

    def take_values(self) -> list[bytes | None]:
        """See Consumer. Values have no headers, and so no span."""
        self._finish()
        if (chunk := self._chunk) is not None:
            self._topic = chunk.cursor.tp.topic
        # No call from here on, for Python runs signal handlers between calls, and values cannot be taken back.
        values = self._uncounted_values = super().take_values()
        return values

    def end_handling(self, error: BaseException | None = None) -> None:
        """See Consumer. A signal handler may close the consumer while the code that it has interrupted holds a lock of
        the span or the counter, so another thread takes those."""
        handling = self._handling
        if handling is not None:
            _leave(handling)
        if self._uncounted or self._uncounted_values or (handling is not None and handling.span.is_recording()):
            aside = threading.Thread(target=self._finish, args=(error,), daemon=True)
            with suppress(RuntimeError):  # the interpreter is ending
                aside.start()
                aside.join(LOCKED_SECONDS)

    def _finish(self, error: BaseException | None = None) -> None:
        self._count()
        if (handling := self._handling) is not None:
            if isinstance(error, Exception) and handling.span.is_recording():
                handling.span.set_attribute(names.ERROR, type(error).__name__)
                handling.span.set_status(StatusCode.ERROR, str(error))
            _end_span(handling)

    async def close(self, *, timeout: Timeout = 10.0) -> None:
        """See Consumer."""
        self.end_handling()
        await super().close(timeout=timeout)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end_handling(error)
        await super().__aexit__(kind, error, trace)

    def _take_back(self) -> None:
        self._records = iter(())
        if (chunk := self._chunk) is not None:
            chunk.take_back()

    def _attributes(self) -> dict[str, str]:
        attributes = names.operation("process", self._topic)
        if self._settings.group is not None:
            attributes[names.GROUP] = self._settings.group
        return attributes

    def _count(self) -> None:
        count = self._uncounted + len(self._uncounted_values)
        self._uncounted, self._uncounted_values = 0, []
        if count:
            self._instruments.counts.consumed.add(count, self._attributes())

    def _begin_span(self, records: Sequence[Record]) -> None:
        """Start a span. For one record it joins that record's trace; for several it links to their traces."""
        senders = list(islice(_senders(records), names.LINKS_MAX))
        if not senders:
            return
        attributes: dict[str, str | int] = {
            **self._attributes(),
            names.CLIENT: self._cluster.client_id,
            names.PARTITION: str(records[0].partition),
            names.OFFSET: records[0].offset,
        }
        if any(record.partition != records[0].partition for record in records):  # from several partitions
            del attributes[names.PARTITION], attributes[names.OFFSET]
        links, parent = [Link(sender) for sender in senders], None
        if len(records) > 1:
            attributes[names.COUNT] = len(records)
        else:
            parent = trace.set_span_in_context(trace.NonRecordingSpan(senders[0]), with_baggage(records[0].headers))
            if (surrounding := trace.get_current_span().get_span_context()).is_valid:
                links.append(Link(surrounding))
        span = self._instruments.tracer.start_span(
            f"process {self._topic}", parent, SpanKind.CONSUMER, attributes, links
        )
        # Do not restore another consumer's span afterwards: it may have ended by then.
        before, other = context.get_current(), context.get_value(_HANDLING)
        if isinstance(other, _Handling) and other.span is trace.get_current_span():
            before = other.before
        self._handling = _Handling(span, before)
        context.attach(trace.set_span_in_context(span, context.set_value(_HANDLING, self._handling, parent)))


def _end_span(handling: _Handling) -> None:
    if handling.span.is_recording():
        handling.span.end()
    _leave(handling)


def _leave(handling: _Handling) -> None:
    # Not `detach`: this may be another thread or task than the one in which it began.
    if trace.get_current_span() is handling.span:
        context.attach(handling.before)


def _senders(records: Sequence[Record]) -> Iterator[SpanContext]:
    for record in records:
        if record.headers and (sender := sender_of(record.headers)).is_valid:
            yield sender
