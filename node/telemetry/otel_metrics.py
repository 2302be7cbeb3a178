"""Exports samples (the node's metric values at one moment) to Prometheus and over OTLP.

This code runs in threads, and reads no node state except the sample.

Counters and gauges without labels use the SDK's observable instruments. Labelled series and histograms bypass the SDK,
and are appended to the data that its metric reader collects, for two reasons:

- The SDK remembers every label set that it has seen, and takes no new one after 2,000, so deleted names would crowd
  out live ones.
- The SDK has no observable histogram, and recording each duration in it would cost more than validating a small batch.
"""

import inspect
import math
import os
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, override

from opentelemetry.exporter.otlp.proto.grpc.metric_exporter import OTLPMetricExporter
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.metrics import CallbackOptions, Observation
from opentelemetry.sdk.metrics import AlwaysOffExemplarFilter, MeterProvider, export
from opentelemetry.sdk.metrics.export import MetricExportResult, MetricsData
from opentelemetry.sdk.resources import Resource
from prometheus_client import REGISTRY, CollectorRegistry, generate_latest

from quorumlog.node.clock import Clock
from quorumlog.node.telemetry.metrics import Durations, Labels, Metric, Sample
from quorumlog.proto.telemetry import DURATION_BOUNDS_SECONDS, SCOPE


class _Instruments:
    """Exposes one sample at a time to one OpenTelemetry metric reader."""

    def __init__(self, clock: Clock, *, deltas: bool = False) -> None:
        self._clock = clock
        self._deltas = deltas
        self._counters: dict[Metric, dict[Labels, tuple[int, float]]] = {}
        """The start time and total of each counter's series at the last collection."""
        self._started_ns = clock.wall_ms() * 1_000_000
        self._collected_ns = self._started_ns
        self._sample = Sample()
        self._lock = threading.Lock()

    def attach(self, reader: export.MetricReader, resource: Resource) -> MeterProvider:
        provider = MeterProvider([reader], resource, AlwaysOffExemplarFilter(), shutdown_on_exit=False)
        meter = provider.get_meter(SCOPE)
        for metric in Metric:
            if metric.kind != "histogram" and not metric.labels:
                callbacks = [partial(self._observe, metric)]
                if metric.kind == "counter":
                    meter.create_observable_counter(metric.title, callbacks, metric.unit, metric.meaning)
                else:
                    meter.create_observable_gauge(metric.title, callbacks, metric.unit, metric.meaning)
        return provider

    def show(self, sample: Sample, read: Callable[[], Any]) -> Any:
        with self._lock:
            self._sample = sample
            return read()

    def _observe(self, metric: Metric, _: CallbackOptions) -> Iterator[Observation]:
        for labels, value in self._sample.numbers[metric].items():
            yield Observation(value, _attributes(metric, labels))

    def completed(self, data: export.MetricsData) -> export.MetricsData:
        now_ns = self._clock.wall_ms() * 1_000_000
        labelled = {one: self._numbers(one, now_ns) for one in Metric if one.labels and one.kind != "histogram"}
        self._collected_ns = now_ns
        numbers = [
            export.Metric(metric.title, metric.meaning, metric.unit, series)
            for metric, series in labelled.items()
            if series.data_points
        ]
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
            replace(one, metrics=[*one.metrics, *numbers, *histograms]) if one.scope.name == SCOPE else one
            for one in own.scope_metrics
        ]
        return export.MetricsData([replace(own, scope_metrics=scopes)])

    def _numbers(self, metric: Metric, now_ns: int) -> export.Gauge | export.Sum:
        def point(labels: Labels, start_ns: int, value: float) -> export.NumberDataPoint:
            return export.NumberDataPoint(_attributes(metric, labels), start_ns, now_ns, value)

        series = self._sample.numbers[metric]
        if metric.kind == "gauge":
            return export.Gauge([point(labels, 0, value) for labels, value in series.items()])
        earlier = self._counters.get(metric, {})
        self._counters[metric] = {}
        points = []
        for labels, total in series.items():
            continues = labels in earlier and earlier[labels][1] <= total
            start_ns, before = earlier[labels] if continues else (self._collected_ns, 0)
            self._counters[metric][labels] = start_ns, total
            if self._deltas:
                points.append(point(labels, self._collected_ns, total - before))
            else:
                points.append(point(labels, start_ns, total))
        temporality = export.AggregationTemporality
        return export.Sum(points, temporality.DELTA if self._deltas else temporality.CUMULATIVE, is_monotonic=True)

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
        options: dict[str, Any] = {"scope_info_enabled": False, "registry": self._pages}
        known = inspect.signature(PrometheusMetricReader).parameters
        super().__init__(**{name: value for name, value in options.items() if name in known})
        if "registry" not in known:  # older exporters always use the global one
            REGISTRY.unregister(self._collector)
            self._pages.register(self._collector)
        self._shown = _Instruments(clock)
        self._provider = self._shown.attach(self, resource)

    def render(self, sample: Sample) -> str:
        """Return the sample in Prometheus's text format."""
        text: bytes = self._shown.show(sample, partial(generate_latest, self._pages))
        return text.decode()

    @override
    def _receive_metrics(self, metrics_data: export.MetricsData, timeout_millis: float = 10_000, **more: Any) -> None:
        super()._receive_metrics(self._shown.completed(metrics_data), timeout_millis, **more)


class _CompletingExporter(OTLPMetricExporter):
    """Adds the series that bypass the SDK."""

    def __init__(self, shown: _Instruments) -> None:
        super().__init__()
        self._shown = shown

    @override
    def export(self, metrics_data: MetricsData, timeout_millis: float = 10_000, **more: Any) -> MetricExportResult:
        return super().export(self._shown.completed(metrics_data), timeout_millis, **more)


class MetricsPush(export.PeriodicExportingMetricReader):
    """Pushes metrics over OTLP. Its own timer is disabled, because only the event loop may take a sample."""

    def __init__(self, resource: Resource, clock: Clock) -> None:
        preference = os.environ.get("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", "")
        self._shown = _Instruments(clock, deltas=preference.strip().lower() == "delta")
        super().__init__(_CompletingExporter(self._shown), export_interval_millis=math.inf)
        self._provider = self._shown.attach(self, resource)

    def push(self, sample: Sample) -> None:
        """Send a sample, and wait for the collector. Failures are logged."""
        self._shown.show(sample, self.collect)

    def finish(self, sample: Sample) -> None:
        """Send a final sample and shut down."""
        self.push(sample)
        self._provider.shutdown()
