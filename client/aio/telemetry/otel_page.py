"""Serves a command's metrics to Prometheus. Not for libraries: it sets the process's meter provider."""

from collections.abc import Iterator
from contextlib import contextmanager

from opentelemetry import metrics
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from prometheus_client import start_http_server

from quorumlog.aio.telemetry.otel_instruments import make_meters


@contextmanager
def metrics_page(host: str, port: int) -> Iterator[int]:
    """Serve in a thread, and yield the port. Raises OSError."""
    server, _ = start_http_server(port, host)
    with server:
        try:
            metrics.set_meter_provider(make_meters(PrometheusMetricReader()))
            yield server.server_port
        finally:
            server.shutdown()
