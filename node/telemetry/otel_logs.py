"""Exports a node's log over OTLP. Each line carries the trace context that was active when it was logged."""

import logging
from typing import Final, override

from opentelemetry.sdk.resources import Resource

from quorumlog.proto.telemetry import log_fields, logs_module

OWN_LOG: Final = logging.getLogger("quorumlog")
"""The logger whose records are exported. With the root logger, the exporter's own failures would be exported too."""


class LogExport(logging.Handler):
    """A log handler that attaches itself to OWN_LOG when created. It replaces the SDK's deprecated handler."""

    def __init__(self, resource: Resource) -> None:
        super().__init__()
        self._provider = logs_module("sdk.logs").LoggerProvider(resource, shutdown_on_exit=False)
        self._severity = logs_module("logs").SeverityNumber
        exporter = logs_module("exporter.otlp.proto.grpc.log_exporter").OTLPLogExporter()
        self._provider.add_log_record_processor(logs_module("sdk.logs.export").BatchLogRecordProcessor(exporter))
        OWN_LOG.addHandler(self)

    @override
    def emit(self, record: logging.LogRecord) -> None:
        """Queue the record for the export thread. Errors go to `handleError`, not to the code that logs."""
        try:
            self._provider.get_logger(record.name).emit(**log_fields(record, self._severity))
        except Exception:  # noqa: BLE001 # logging must not raise
            self.handleError(record)

    def finish(self) -> None:
        """Detach the handler and flush the queued records."""
        OWN_LOG.removeHandler(self)
        self._provider.shutdown()
