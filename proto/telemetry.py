"""What nodes and clients agree on about telemetry, without importing anything for it."""

from collections.abc import Mapping
from typing import Final, Literal

Signal = Literal["TRACES", "METRICS", "LOGS"]

DURATION_BOUNDS_SECONDS: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Of every histogram. Those that the conventions advise begin at 5 ms, above most acknowledgements."""


def is_disabled(environment: Mapping[str, str]) -> bool:
    """Whether the standard variable forbids OpenTelemetry as a whole."""
    return environment.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"


def is_exported(signal: Signal, environment: Mapping[str, str]) -> bool:
    """Whether the standard variables ask for a signal over OTLP. Without any of them nothing is."""
    if is_disabled(environment):
        return False
    if exporters := environment.get(f"OTEL_{signal}_EXPORTER"):
        return "otlp" in map(str.strip, exporters.lower().split(","))
    return bool(_setting(signal, "ENDPOINT", environment))


def why_not_exportable(signal: Signal, environment: Mapping[str, str]) -> str | None:
    """What is wrong with the protocol that is asked for, and the fix; None where it is spoken."""
    protocol = _setting(signal, "PROTOCOL", environment) or "grpc"
    if protocol == "grpc":
        return None
    return (
        f"OTLP is spoken over gRPC, not {protocol}: set OTEL_EXPORTER_OTLP_{signal}_PROTOCOL=grpc, and "
        f"OTEL_EXPORTER_OTLP_{signal}_ENDPOINT to that port of the collector, usually 4317"
    )


def _setting(signal: Signal, name: str, environment: Mapping[str, str]) -> str | None:
    return environment.get(f"OTEL_EXPORTER_OTLP_{signal}_{name}") or environment.get(f"OTEL_EXPORTER_OTLP_{name}")
