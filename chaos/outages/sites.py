"""The machines of a cluster, the one of its clients, and the network between them."""

from __future__ import annotations

from typing import Final

from quorumlog.chaos.outages.machine import Machine
from quorumlog.chaos.outages.network import Network
from quorumlog.chaos.sim.cluster.stage import Stage

CLIENTS: Final = "clients"
"""Their host."""

COORDINATED_SHARE: Final = 0.8
"""Of the sites: in the others the nodes run no coordination plane."""


class Site(Stage):
    """Where faults strike."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.network = Network(self)
        self.nodes: dict[int, Machine] = {}
        self.machines: list[Machine] = []
        """Without those that were taken out of the cluster."""
        self._coordination = self.rng.random() < COORDINATED_SHARE

    def add(self) -> Machine:
        """Start one machine more; its node waits."""
        machine = Machine(self, self.network, len(self.nodes) + 1, coordination=self._coordination)
        self.nodes[machine.node_id] = machine
        self.machines.append(machine)
        machine.start()
        return machine

    def retire(self, machine: Machine) -> None:
        """Count a machine no more. It stays as it is, and may disturb the others."""
        self.machines.remove(machine)

    def others(self, machine: Machine) -> list[Machine]:
        """Return all but one."""
        return [other for other in self.machines if other is not machine]
