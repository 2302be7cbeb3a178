"""A program that knows nothing of OpenTelemetry but its API: it sends a record for each line, and then reads them."""

import sys

from opentelemetry import trace

import quorumlog

with quorumlog.connect(sys.argv[1]) as client:
    with client.producer(compression="gzip") as producer:
        for trace_id, line in enumerate(sys.stdin, 1):
            # As for a request that it serves: outside of any span, a record soon after another would not be traced.
            request = trace.SpanContext(trace_id, 1, True, trace.TraceFlags(trace.TraceFlags.SAMPLED))
            with trace.use_span(trace.NonRecordingSpan(request)):
                future = producer.send("traced", line.encode() * 1000)
            print("buffered", flush=True)
            print(future.result().offset, flush=True)
    with client.consumer("traced", group="billing", stop="latest") as consumer:
        for _ in consumer:
            print(f"{trace.get_current_span().get_span_context().span_id:016x}")
