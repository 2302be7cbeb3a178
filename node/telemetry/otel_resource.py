"""Who a node is to OpenTelemetry."""

from __future__ import annotations

from opentelemetry.sdk.resources import OTELResourceDetector, Resource


def node_resource(node_id: int, version: str) -> Resource:
    """What OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES say stands above the node's own word."""
    own = {"service.name": "quorumlog", "service.version": version, "service.instance.id": str(node_id)}
    return Resource.create(own).merge(OTELResourceDetector().detect())
