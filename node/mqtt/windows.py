"""How many unacknowledged messages a client gets, by what its CONNECT says."""

from __future__ import annotations

import re
from typing import Final

from quorumlog.node.mqtt.flights import PACKET_IDS, WINDOW_MAX
from quorumlog.node.mqtt.packets import Connect
from quorumlog.node.mqtt.wire import Property

BRIDGE_WINDOW: Final = 20
"""mosquitto's default `max_inflight_messages`. With more messages of QoS 2 under way, it acknowledges and drops them,
and in MQTT 3 it cannot say so.
"""
SHARE_WINDOW: Final = 32
"""For a member of a shared subscription. They are few, so that a slow member leaves the rest to the others."""
_BRIDGE_STATE: Final = re.compile(rb"\$SYS/broker/connection/.+/state")


def is_bridge_state(topic: bytes) -> bool:
    """Whether a mosquitto bridge says on this topic that it is connected. It gives up if that is refused."""
    return _BRIDGE_STATE.fullmatch(topic) is not None


def window_of(connect: Connect, unacked_max: int) -> int:
    """The most for the whole connection. `unacked_max` is the setting `mqtt_unacked_max`."""
    if Property.RECEIVE_MAXIMUM in connect.properties:
        return int(connect.properties[Property.RECEIVE_MAXIMUM])
    # With `try_private false`, only its will tells a bridge from other clients.
    is_broker = connect.is_bridge or (connect.will is not None and is_bridge_state(connect.will.topic))
    return min(unacked_max, BRIDGE_WINDOW) if is_broker else unacked_max


def share_window_of(connect: Connect) -> int:
    """What each of its shared subscriptions begins with.

    The largest Receive Maximum is the protocol's default. Libraries send it unasked, so it says nothing of the program.
    """
    asked = int(connect.properties.get(Property.RECEIVE_MAXIMUM, PACKET_IDS))
    return SHARE_WINDOW if asked == PACKET_IDS else min(asked, WINDOW_MAX)
