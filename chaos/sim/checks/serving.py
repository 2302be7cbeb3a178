"""Checks what nodes keep for their clients: connections, consumers, queues, and MQTT's hub, subscribers and keeper."""

from collections import Counter
from typing import Final, override

from quorumlog.chaos.sim.checks import connections, consumers, work_queues
from quorumlog.chaos.sim.checks.mqtt import MqttRules
from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.chaos.sim.cluster.stage import Stage, WatchedNode
from quorumlog.chaos.sim.cluster.watching import Watcher

CHECK_INTERVAL: Final = 16
"""A node is checked after one in this many of its event-loop iterations."""


class ServingRules(Watcher):
    """Raises Violation if a node's connections, consumers, queues or MQTT state break an invariant.

    It can be added to a simulation at any time.
    """

    def __init__(self, world: Stage) -> None:
        self._world = world
        self._mqtt = MqttRules()
        self._iterations = Counter[int]()
        """How many event-loop iterations each node has run, by node id."""
        world.watchers.append(self)

    @override
    def on_step(self, node: WatchedNode) -> None:
        self._iterations[node.node_id] += 1
        if node.broker is None or self._iterations[node.node_id] % CHECK_INTERVAL:
            return
        broken = [
            *consumers.broken_invariants(node.broker, node.connections),
            *work_queues.broken_invariants(node.broker),
            *connections.broken_invariants(node.connections),
            *self._mqtt.broken_invariants(node.broker),
        ]
        if broken:
            first = min(broken)  # the connections come in no fixed order
            raise Violation(f"seed {self._world.seed}: node {node.node_id}: {first}")
