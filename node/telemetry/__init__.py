"""A node's telemetry: health probes, metrics, traces and logs.

Only the modules whose names begin with `otel_` import OpenTelemetry, and they are imported when it is switched on.
"""
