"""Exports samples to Prometheus and over OTLP. Runs in threads, and reads no node state except the sample.

Numbers are read by observable instruments. OpenTelemetry has none for histograms, and recording each duration with it
would cost more than checking a small batch, so those are added to what a reader has collected.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from opentelemetry.exporter.otlp.proto.grpc.metric_exporter import OTLPMetricExporter
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.metrics import CallbackOptions, Observation
from opentelemetry.sdk.metrics import AlwaysOffExemplarFilter, MeterProvider, export
from opentelemetry.sdk.resources import Resource
from prometheus_client import CollectorRegistry, generate_latest

from quorumlog.node.clock import Clock
from quorumlog.node.telemetry.metrics import Durations, Labels, Metric, Sample
from quorumlog.proto.telemetry import DURATION_BOUNDS_SECONDS, SCOPE


class _Instruments:
    """Exposes one sample at a time to one OpenTelemetry metric reader."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._started_ns = clock.wall_ms() * 1_000_000
        self._sample = Sample()
        self._lock = threading.Lock()

    def attach(self, reader: export.MetricReader, resource: Resource) -> MeterProvider:
        provider = MeterProvider([reader], resource, AlwaysOffExemplarFilter(), shutdown_on_exit=False)
        meter = provider.get_meter(SCOPE)
        for metric in Metric:
            if metric.kind != "histogram":
                create = meter.create_observable_counter if metric.kind == "counter" else meter.create_observable_gauge
                create(metric.title, [partial(self._observe, metric)], metric.unit, metric.meaning)
        return provider

    def show(self, sample: Sample, read: Callable[[], Any]) -> Any:
        with self._lock:
            self._sample = sample
            return read()

    def _observe(self, metric: Metric, _: CallbackOptions) -> Iterator[Observation]:
        for labels, value in self._sample.numbers[metric].items():
            yield Observation(value, _attributes(metric, labels))

    def with_histograms(self, data: export.MetricsData) -> export.MetricsData:
        histograms = [
            export.Metric(
                metric.title,
                metric.meaning,
                metric.unit,
                export.Histogram(
                    [self._point(metric, labels, durations) for labels, durations in series.items()],
                    export.AggregationTemporality.CUMULATIVE,
                ),
            )
            for metric, series in self._sample.durations.items()
        ]
        (own,) = data.resource_metrics
        scopes = [
            replace(one, metrics=[*one.metrics, *histograms]) if one.scope.name == SCOPE else one
            for one in own.scope_metrics
        ]
        return export.MetricsData([replace(own, scope_metrics=scopes)])

    def _point(self, metric: Metric, labels: Labels, durations: Durations) -> export.HistogramDataPoint:
        unknown: Any = None  # the SDK also uses None for an unrecorded min and max
        return export.HistogramDataPoint(
            attributes=_attributes(metric, labels),
            start_time_unix_nano=self._started_ns,
            time_unix_nano=self._clock.wall_ms() * 1_000_000,
            count=sum(durations.counts),
            sum=durations.sum_seconds,
            bucket_counts=durations.counts,
            explicit_bounds=DURATION_BOUNDS_SECONDS,
            min=unknown,
            max=unknown,
        )


def _attributes(metric: Metric, labels: Labels) -> dict[str, str]:
    return {name: value for name, value in zip(metric.labels, labels, strict=True) if value}


class PrometheusPage(PrometheusMetricReader):
    """Makes the text of /metrics."""

    def __init__(self, resource: Resource, clock: Clock) -> None:
        self._pages = CollectorRegistry()
        super().__init__(scope_info_enabled=False, registry=self._pages)
        self._shown = _Instruments(clock)
        self._provider = self._shown.attach(self, resource)

    def render(self, sample: Sample) -> str:
        """The sample in the text format."""
        text: bytes = self._shown.show(sample, partial(generate_latest, self._pages))
        return text.decode()

    def _receive_metrics(self, metrics_data: export.MetricsData, timeout_millis: float = 10_000, **more: Any) -> None:
        super()._receive_metrics(self._shown.with_histograms(metrics_data), timeout_millis, **more)


class MetricsPush(export.PeriodicExportingMetricReader):
    """Pushes metrics over OTLP. Its own timer is disabled, because only the event loop may take a sample."""

    def __init__(self, resource: Resource, clock: Clock) -> None:
        super().__init__(OTLPMetricExporter(), export_interval_millis=math.inf)
        self._shown = _Instruments(clock)
        self._provider = self._shown.attach(self, resource)

    def push(self, sample: Sample) -> None:
        """Send a sample, and wait for the collector. What fails is logged."""
        self._shown.show(sample, self.collect)

    def finish(self, sample: Sample) -> None:
        """Send a final sample and shut down."""
        self.push(sample)
        self._provider.shutdown()

    def _receive_metrics(self, metrics_data: export.MetricsData, timeout_millis: float = 10_000, **more: Any) -> None:
        super()._receive_metrics(self._shown.with_histograms(metrics_data), timeout_millis, **more)
