"""Where spans and metrics go: to the providers that the program has set, or else to ones that OTEL_* describes."""

import atexit
import logging
import os
import threading
from collections.abc import Callable
from functools import cache
from typing import Any

from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

from quorumlog.process import PROCESS
from quorumlog.proto.telemetry import DURATION_BOUNDS_SECONDS, SCOPE, Signal, is_exportable, is_exported

_log = logging.getLogger("quorumlog")

FAREWELL_SECONDS = 1.0
"""How long a program that ends waits for its collector, for spans and again for metrics."""


class Instruments:
    """Named as the messaging conventions have it."""

    def __init__(self, tracer: trace.Tracer, meter: metrics.Meter) -> None:
        self.tracer = tracer
        self.sent = meter.create_counter("messaging.client.sent.messages", "{message}", "Records that were sent")
        self.consumed = meter.create_counter("messaging.client.consumed.messages", "{message}", "Records handed out")
        self.duration = meter.create_histogram(
            "messaging.client.operation.duration",
            "s",
            "From the first record of a batch to its outcome",
            explicit_bucket_boundaries_advisory=DURATION_BOUNDS_SECONDS,
        )


def find_instruments() -> Instruments | None:
    """Return them, None where nobody would be told. The global providers are never set: they are the program's."""
    tracers, meters = trace.get_tracer_provider(), metrics.get_meter_provider()
    tracing = tracers if isinstance(tracers, TracerProvider) else _own_tracers()
    metering = meters if isinstance(meters, MeterProvider) else _own_meters()
    if tracing is None and metering is None:
        return None
    return Instruments(
        trace.NoOpTracer() if tracing is None else tracing.get_tracer(SCOPE),
        metrics.NoOpMeter(SCOPE) if metering is None else metering.get_meter(SCOPE),
    )


@cache
def _own_tracers() -> TracerProvider | None:
    if not _is_wanted("TRACES"):
        return None
    from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter

    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(_not_after_a_fork(OTLPSpanExporter())))
    _shut_down_at_exit(provider.shutdown)
    return provider


@cache
def _own_meters() -> MeterProvider | None:
    if not _is_wanted("METRICS"):
        return None
    from opentelemetry.exporter.otlp.proto.grpc.metric_exporter import OTLPMetricExporter

    reader = PeriodicExportingMetricReader(_not_after_a_fork(OTLPMetricExporter()))
    provider = MeterProvider([reader], shutdown_on_exit=False)
    _shut_down_at_exit(provider.shutdown)
    return provider


def _not_after_a_fork(exporter: Any) -> Any:
    """The SDK starts its threads again in a forked child, where a call on the parent's channel ends the process."""
    export, generation = exporter.export, PROCESS.generation
    exporter.export = lambda *given, **more: export(*given, **more) if PROCESS.generation == generation else None
    return exporter


def _shut_down_at_exit(shutdown: Callable[[], object]) -> None:
    """The SDK's own hook would wait for a dead collector through all its retries."""
    exiting = threading.Event()
    # Started now, for no thread can be at the exit.
    thread = threading.Thread(target=lambda: exiting.wait() and shutdown(), name="quorumlog-telemetry", daemon=True)
    thread.start()
    atexit.register(thread.join, FAREWELL_SECONDS)
    atexit.register(exiting.set)  # the later one runs first


def _is_wanted(signal: Signal) -> bool:
    return is_exported(signal, os.environ) and is_exportable(signal, os.environ, _log)
