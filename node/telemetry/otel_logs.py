"""Exports a node's log over OTLP. Each line carries the trace context that was active when it was logged."""

from __future__ import annotations

import logging
from typing import Final

from opentelemetry._logs import SeverityNumber
from opentelemetry.exporter.otlp.proto.grpc._log_exporter import OTLPLogExporter
from opentelemetry.sdk._logs import LoggerProvider
from opentelemetry.sdk._logs.export import BatchLogRecordProcessor
from opentelemetry.sdk.resources import Resource

from quorumlog.proto.telemetry import log_fields

OWN_LOG: Final = logging.getLogger("quorumlog")
"""The logger whose records are exported. With the root logger, the exporter's own failures would be exported too."""


class LogExport(logging.Handler):
    """A log handler that attaches itself to OWN_LOG when created. It replaces the SDK's deprecated handler."""

    def __init__(self, resource: Resource) -> None:
        super().__init__()
        self._provider = LoggerProvider(resource, shutdown_on_exit=False)
        self._provider.add_log_record_processor(BatchLogRecordProcessor(OTLPLogExporter()))
        OWN_LOG.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Queue the record for the export thread. Errors go to `handleError`, not to the code that logs."""
        try:
            self._provider.get_logger(record.name).emit(**log_fields(record, SeverityNumber))
        except Exception:  # noqa: BLE001 # logging must not raise
            self.handleError(record)

    def finish(self) -> None:
        """Detach the handler and flush the queued records."""
        OWN_LOG.removeHandler(self)
        self._provider.shutdown()
