"""The servicer of `MessagingService`."""

from __future__ import annotations

from quorumlog.node.listeners.grpc.messaging.consume import ConsumeCall
from quorumlog.node.listeners.grpc.messaging.publish import PublishCall


class MessagingService(PublishCall, ConsumeCall):
    """Both calls."""
