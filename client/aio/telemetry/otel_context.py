"""Carries W3C trace context and baggage in record headers."""

from opentelemetry import context, propagate, trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from quorumlog.core.producer.batch import Headers
from quorumlog.proto.columns import TRACE_HEADER
from quorumlog.proto.telemetry import trace_carrier

_W3C = TraceContextTextMapPropagator()
_BAGGAGE = W3CBaggagePropagator()


def with_context(span: trace.Span, headers: Headers) -> Headers:
    """Add the span's context to the headers, replacing the context of a forwarded record."""
    carrier: dict[str, str] = {}
    _W3C.inject(carrier, trace.set_span_in_context(span))
    if not carrier:
        return headers
    if _propagates_baggage():
        _BAGGAGE.inject(carrier)
    if not trace_carrier(headers):
        # Without a trace parent, a header called "baggage" is the program's own data.
        for name in {name for name, _ in headers} - {"traceparent"}:
            carrier.pop(name, None)
    carrier[TRACE_HEADER] = carrier.pop("traceparent")
    added = ((name, value.encode()) for name, value in carrier.items())
    return (*(pair for pair in headers if pair[0] not in carrier), *added)


def sender_of(headers: Headers) -> trace.SpanContext:
    """The span that sent a record; invalid if it has none."""
    if carrier := trace_carrier(headers):
        return trace.get_current_span(_W3C.extract(carrier)).get_span_context()
    return trace.INVALID_SPAN_CONTEXT


def with_baggage(headers: Headers) -> context.Context:
    """The current context plus a record's baggage."""
    return _BAGGAGE.extract(trace_carrier(headers) if _propagates_baggage() else {}, context.get_current())


def _propagates_baggage() -> bool:
    return "baggage" in propagate.get_global_textmap().fields  # OTEL_PROPAGATORS can turn it off
