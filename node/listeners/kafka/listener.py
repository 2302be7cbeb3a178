"""Opens a node's Kafka ports."""

from __future__ import annotations

from functools import partial

from quorumlog.node.api.records import produce_limits
from quorumlog.node.listeners.kafka.call import NodeState
from quorumlog.node.listeners.kafka.connection import Connection
from quorumlog.node.net.tcp import TcpListeners


async def listen_for_kafka(tcp: TcpListeners) -> None:
    """Listen at `kafka_address` and `kafka_external_address`, where they are set. Raises PortTaken."""
    connect = partial(Connection, NodeState(tcp.api, tcp.config, tcp.throttle.clock, produce_limits(tcp.config)))
    for listener in ("kafka", "kafka_external"):
        await tcp.listen(listener, connect)
