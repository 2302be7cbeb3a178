"""The span of a consumer's handler, which continues the traces of the records that it handles."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

from opentelemetry import context, trace
from opentelemetry.trace import Link, Span, SpanContext, SpanKind, StatusCode, Tracer

from quorumlog.aio.telemetry.otel_context import sender_of, with_baggage
from quorumlog.proto import telemetry as names
from quorumlog.records import Record

_HANDLER_SPAN = context.create_key("quorumlog.handling")


class HandlerSpan:
    """A started span. It is the current one from `enter` until `leave` or `end`."""

    def __init__(self, span: Span, parent: context.Context | None) -> None:
        self._span = span
        self._parent = parent
        """The sender's span and baggage, if the handler has a single record."""
        self._outer: context.Context = context.get_current()
        """What `leave` makes current again."""
        other = context.get_value(_HANDLER_SPAN)
        if isinstance(other, HandlerSpan) and other._is_current():
            self._outer = other._outer  # another consumer's span may have ended by the time this one does

    @property
    def is_open(self) -> bool:
        """Whether it is recorded, and has not ended."""
        return self._span.is_recording()

    def enter(self) -> None:
        """Make it the current span."""
        context.attach(trace.set_span_in_context(self._span, context.set_value(_HANDLER_SPAN, self, self._parent)))

    def leave(self) -> None:
        """Stop being the current span. This takes no lock, and may be repeated."""
        if self._is_current():
            context.attach(self._outer)  # not `detach`: this may be another thread or task than that of `enter`

    def end(self, error: BaseException | None = None) -> None:
        """End and leave it. This takes the span's lock, and may be repeated."""
        if self.is_open:
            if isinstance(error, Exception):
                self._span.set_attribute(names.ERROR, type(error).__name__)
                self._span.set_status(StatusCode.ERROR, str(error))
            self._span.end()
        self.leave()

    def _is_current(self) -> bool:
        return trace.get_current_span() is self._span


def senders_of(records: Sequence[Record]) -> list[SpanContext]:
    """Return the trace contexts that the records carry, as many as a span may link to."""
    return list(islice(_senders(records), names.LINKS_MAX))


def _senders(records: Sequence[Record]) -> Iterator[SpanContext]:
    for record in records:
        if record.headers and (sender := sender_of(record.headers)).is_valid:
            yield sender


def start_span(
    tracer: Tracer, name: str, attributes: Mapping[str, str], records: Sequence[Record], senders: Sequence[SpanContext]
) -> HandlerSpan:
    """For one record, the span joins that record's trace. For several, it links to their traces."""
    links = [Link(sender) for sender in senders]
    parent = None
    if len(records) == 1:
        parent = trace.set_span_in_context(trace.NonRecordingSpan(senders[0]), with_baggage(records[0].headers))
        if (surrounding := trace.get_current_span().get_span_context()).is_valid:
            links.append(Link(surrounding))
    span = tracer.start_span(name, parent, SpanKind.CONSUMER, {**attributes, **_position(records)}, links)
    return HandlerSpan(span, parent)


def _position(records: Sequence[Record]) -> dict[str, str | int]:
    """The attributes that say where the records are, and how many."""
    first = records[0]
    attributes: dict[str, str | int] = {}
    if all(record.partition == first.partition for record in records):
        attributes[names.PARTITION] = str(first.partition)
        attributes[names.OFFSET] = first.offset
    if len(records) > 1:
        attributes[names.COUNT] = len(records)
    return attributes
