"""A receiver of OTLP in the test's own process, and what scrapers and probes see of a node."""

import http.client
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import grpc
from opentelemetry.proto.collector.logs.v1 import logs_service_pb2, logs_service_pb2_grpc
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2, metrics_service_pb2_grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2, trace_service_pb2_grpc
from opentelemetry.proto.common.v1.common_pb2 import KeyValue
from opentelemetry.proto.logs.v1.logs_pb2 import LogRecord
from opentelemetry.proto.metrics.v1.metrics_pb2 import Metric
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from prometheus_client.parser import text_string_to_metric_families


class _Service:
    """Keeps the requests of one signal."""

    def __init__(self, answer: object) -> None:
        self._answer = answer
        self.requests: list[Any] = []

    def Export(self, request: object, context: object) -> object:  # noqa: N802 # the name in the contract
        self.requests.append(request)
        return self._answer


class Sent(NamedTuple):
    """A span, and the node id or `service.instance.id` of its sender."""

    instance: object
    span: Span


class Collector:
    """Listens until it is closed."""

    def __init__(self, address: str = "127.0.0.1:0") -> None:
        self._metrics = _Service(metrics_service_pb2.ExportMetricsServiceResponse())
        self._traces = _Service(trace_service_pb2.ExportTraceServiceResponse())
        self._logs = _Service(logs_service_pb2.ExportLogsServiceResponse())
        self._server = grpc.server(ThreadPoolExecutor(2))
        metrics_service_pb2_grpc.add_MetricsServiceServicer_to_server(self._metrics, self._server)  # type: ignore[no-untyped-call]
        trace_service_pb2_grpc.add_TraceServiceServicer_to_server(self._traces, self._server)  # type: ignore[no-untyped-call]
        logs_service_pb2_grpc.add_LogsServiceServicer_to_server(self._logs, self._server)  # type: ignore[no-untyped-call]
        self.endpoint = f"http://127.0.0.1:{self._server.add_insecure_port(address)}"
        self._server.start()

    def close(self) -> None:
        self._server.stop(None).wait()

    def logs(self) -> list[LogRecord]:
        return [
            record
            for request in self._logs.requests.copy()
            for sent in request.resource_logs
            for scope in sent.scope_logs
            for record in scope.log_records
        ]

    def spans(self, name: str, trace_id: bytes | None = None) -> list[Sent]:
        """Those of a name, in the order in which they began."""
        found = [
            Sent(_sender(sent.resource), span)
            for request in self._traces.requests.copy()
            for sent in request.resource_spans
            for scope in sent.scope_spans
            for span in scope.spans
            if span.name == name and trace_id in (None, span.trace_id)
        ]
        return sorted(found, key=lambda one: one.span.start_time_unix_nano)

    def metrics(self, instance: object) -> dict[str, Metric]:
        """The latest of each that a node or a program has sent, by name."""
        return {
            metric.name: metric
            for request in self._metrics.requests.copy()
            for sent in request.resource_metrics
            if str(_sender(sent.resource)) == str(instance)
            for scope in sent.scope_metrics
            for metric in scope.metrics
        }


def _sender(resource):
    found = attributes(resource.attributes)
    return found.get("quorumlog.node.id", found.get("service.instance.id"))


def attributes(pairs: Iterable[KeyValue]) -> dict[str, object]:
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value") or "string_value") for pair in pairs}


def get(address: str, path: str, method: str = "GET") -> tuple[int, str]:
    """Status and text of a page."""
    connection = http.client.HTTPConnection(address, timeout=30)
    try:
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


class Scrape:
    """The /metrics of some nodes, as the parser of Prometheus reads them."""

    def __init__(self, *addresses: str) -> None:
        pages = [get(address, "/metrics") for address in addresses]
        assert all(status == 200 for status, _ in pages), pages
        self._samples = [
            sample for _, text in pages for family in text_string_to_metric_families(text) for sample in family.samples
        ]

    def values(self, name: str, **labels: str) -> list[float]:
        return [one.value for one in self._samples if one.name == name and labels.items() <= one.labels.items()]

    def sum(self, name: str, **labels: str) -> float:
        return sum(self.values(name, **labels))
