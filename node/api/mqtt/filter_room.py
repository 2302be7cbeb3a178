"""Decides whether a node has the memory for more filters of a client."""

from __future__ import annotations

from typing import Final

from quorumlog.node.broker.mqtt.hub import Hub
from quorumlog.node.broker.mqtt.subscriber import Subscriber
from quorumlog.node.mqtt.session import filter_bytes
from quorumlog.node.mqtt.wire import MqttError, Reason

FREE_FILTERS: Final = 100
"""A client gets so many filters even when others have taken the node's memory for filters."""
CLIENT_SHARE: Final = 3 / 4
"""The part of that memory which one client may take."""
CLIENT_BYTES_MAX: Final = 32 << 20
"""The most for one client, however large the node is, because a resumed session is read in one go."""


class FilterRoom:
    """The room for the new filters of one SUBSCRIBE."""

    def __init__(self, hub: Hub, subscriber: Subscriber) -> None:
        self._count = len(subscriber.filters)
        """The client's filters, with those taken here."""
        self._own_bytes = subscriber.filters_bytes
        """Their memory."""
        others_bytes = hub.filters_bytes - subscriber.filters_bytes
        self._own_bytes_max = min(CLIENT_SHARE * hub.filters_bytes_max, hub.filters_bytes_max - others_bytes)
        """What the node's memory leaves for them."""

    def take(self, name: bytes) -> MqttError | None:
        """Count one more filter, or return why there is no room for it."""
        own_bytes = self._own_bytes + filter_bytes(name)
        if self._count >= FREE_FILTERS and own_bytes > CLIENT_BYTES_MAX:
            text = f"one client's filters may take {CLIENT_BYTES_MAX >> 20} MiB: use wildcards, or several clients"
            return MqttError(Reason.QUOTA_EXCEEDED, text)
        if self._count >= FREE_FILTERS and own_bytes > self._own_bytes_max:
            text = "the node's memory for MQTT filters is full: use wildcards, or raise memory_bytes"
            return MqttError(Reason.QUOTA_EXCEEDED, text)
        self._count += 1
        self._own_bytes = own_bytes
        return None
