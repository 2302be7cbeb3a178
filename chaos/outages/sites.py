"""The machines of a cluster, the one of its clients, and the network between them."""

from __future__ import annotations

from typing import Final

from quorumlog.chaos.outages.machine import Machine
from quorumlog.chaos.outages.network import Network
from quorumlog.chaos.outages.timeline import Timeline

CLIENTS: Final = "clients"
"""Their host."""


class Site:
    """Where faults strike.

    Args:
        coordination: whether the nodes run that plane.
    """

    def __init__(self, timeline: Timeline, *, coordination: bool) -> None:
        self.timeline = timeline
        self.network = Network(timeline)
        self.machines: list[Machine] = []
        """Without those that were taken out of the cluster."""
        self.retired: list[Machine] = []
        self._coordination = coordination

    def add(self) -> Machine:
        """Start one machine more; its node waits."""
        machine = Machine(self.network, len(self.machines) + len(self.retired) + 1, coordination=self._coordination)
        self.machines.append(machine)
        machine.start()
        return machine

    def retire(self, machine: Machine) -> None:
        """Count a machine no more. It stays as it is, and may disturb the others."""
        self.machines.remove(machine)
        self.retired.append(machine)

    def others(self, machine: Machine) -> list[Machine]:
        """Return all but one."""
        return [other for other in self.machines if other is not machine]
