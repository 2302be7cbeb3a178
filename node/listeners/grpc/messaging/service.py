"""The servicer of `MessagingService`."""

from __future__ import annotations

from quorumlog.node.listeners.grpc.messaging.consume import ConsumeCall
from quorumlog.node.listeners.grpc.messaging.publish import PublishCall


class MessagingService(PublishCall, ConsumeCall):
    """Combines the handlers of `Publish` and `Consume` into the one servicer that gRPC needs."""
