"""The Kafka and AMQP listeners hide no exception, and keep nothing of a closed connection."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import override

from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.errors import StorageError


class _ExceptionHandler(logging.Handler):
    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    @override
    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info and record.name.startswith("quorumlog.node.listeners") else None
        if error is not None and not isinstance(error, StorageError):  # those are injected
            self._world.fail(error)


@contextmanager
def failing_on_internal_errors(world: World) -> Iterator[None]:
    """Fail the run with any exception that a listener catches and logs. Other log lines are dropped."""
    logger = logging.getLogger("quorumlog")
    handler = _ExceptionHandler(world)
    logger.addHandler(handler)
    logging.disable(logging.WARNING)
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)
        logger.removeHandler(handler)


def connection_state(world: World) -> set[str]:
    """What running nodes hold for Kafka and AMQP connections, by name."""
    found = set()
    for node_id, broker in world.brokers().items():
        amqp = broker.parts.amqp
        held = {
            "reserved memory": world.nodes[node_id].api.pool.held_bytes,
            "AMQP connections": amqp.server.connections,
            "MQTT connections": broker.parts.mqtt.hub and broker.parts.mqtt.hub.connections,
            "subscriptions": broker.parts.subscriptions.readers,
            "windows of Consume streams": broker.parts.subscriptions.stream_windows,
            "relayed consumers": amqp.consumers.consumers,
        }
        found |= {f"{name} on node {node_id}" for name, some in held.items() if some}
    return found
