"""Traces and metrics of producers and consumers.

Only the modules whose names begin with `otel_` import OpenTelemetry, and they are imported when it is switched on.
"""
