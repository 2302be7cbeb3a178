"""What a node tells machines about itself: probes, metrics, traces and logs.

Only the modules whose names begin with `otel_` import OpenTelemetry, and they are imported when it is switched on.
"""
