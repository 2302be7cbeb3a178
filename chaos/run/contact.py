"""Which nodes the user's program uses: faults are aimed at those, and count only if they met the program."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterable
from functools import partial

from quorumlog.chaos.cluster.workers import Worker
from quorumlog.chaos.faults.fault import Fault, Parameters, Scene
from quorumlog.testing.diallers import Diallers
from quorumlog.testing.proxy import CLIENTS, Direction, Proxy, Tap
from quorumlog.util.clock import monotonic

RECENT_SECONDS = 2.0
"""The program uses a node if it has exchanged bytes with it this recently."""


class Contact:
    """Watches the connections of the command and the workers, which together are the program.

    Args:
        scene: the run's cluster. In network namespaces there is no proxy, and only `leaders` tells what is used.
        leaders: returns the nodes that lead a partition with records of the program.
    """

    def __init__(self, scene: Scene, leaders: Callable[[], Collection[int]]) -> None:
        self._scene = scene
        self._leaders = leaders
        self._diallers = Diallers()
        self._traffic_at: dict[int, float] = {}
        """By node, when the program last exchanged bytes with it, in seconds of the monotonic clock."""
        self._sees_traffic = isinstance(scene.network, Proxy)
        if isinstance(scene.network, Proxy):
            scene.network.tap_client = self._tap

    def is_active_since(self, moment: float) -> bool:
        """Whether the program has exchanged bytes with any node since then. True if there is no way to know."""
        return not self._sees_traffic or bool(self._used_since(moment))

    def aim(self, parameters: Parameters) -> Parameters:
        """Return a fault's parameters, changed so that it strikes a node that the program uses."""
        used = self._used_since(monotonic() - RECENT_SECONDS) or self._leaders()
        return aimed_at(parameters, self._scene.rng.choice(sorted(used)), unless_in=used) if used else parameters

    def leading(self) -> frozenset[int]:
        """The nodes that now lead a partition with records of the program. Empty until it has written some."""
        return frozenset(self._leaders())

    def was_met(self, fault: Fault, began: float, leading: Collection[int]) -> bool:
        """Whether a fault that has just ended met the program: it took effect, and on something that the program used.

        `began` is when the fault began, and `leading` the leaders of the program's partitions at that time.
        """
        if not fault.bit or fault.needs_workload:
            return False
        if fault.needs_worker:
            return True
        ways = fault.parameters.get("ways", ())
        if any(CLIENTS in way for way in ways):
            return any(node in self._used_since(began) for way in ways for node in way)
        if not self.is_active_since(began - RECENT_SECONDS):
            return False
        struck = _nodes_around(ways) or _nodes_named(fault.targets)
        if not struck:  # an operator has moved partitions
            return bool(leading)
        return not struck.isdisjoint({*leading, *self._used_since(began - RECENT_SECONDS)})

    def _used_since(self, moment: float) -> set[int]:
        return {node for node, at in self._traffic_at.items() if at >= moment}

    def _tap(self, node: int, own_port: int, remote_port: int) -> Tap | None:
        """Find out whose a new connection is. One that is neither the run's own nor a worker's is the command's."""
        ours = {os.getpid(), *(client.pid for client in self._scene.clients.values() if client.pid is not None)}
        workers = {pid: worker for worker in self._scene.workers for pid in worker.pids()}
        pid = self._diallers.find(own_port, remote_port, [*workers, *ours])
        if pid in ours:
            return None
        self._traffic_at[node] = monotonic()
        return partial(self._note_traffic, node, None if pid is None else workers[pid])

    def _note_traffic(self, node: int, worker: Worker | None, direction: Direction, chunk: bytes) -> None:
        self._traffic_at[node] = monotonic()
        if worker is not None:
            worker.note_traffic(direction, chunk)


def aimed_at(parameters: Parameters, node: int, *, unless_in: Collection[int]) -> Parameters:
    """Return the parameters with `node` in the place of the one node that they single out. They stay as they are if
    that one is in `unless_in`, or if there is none.
    """
    around = {parameters["node"]} if "node" in parameters else _nodes_around(parameters.get("ways", ()))
    if len(around) != 1 or not around.isdisjoint(unless_in):
        return parameters
    if "node" in parameters:
        return {**parameters, "node": node}
    (drawn,) = around
    swap = {drawn: node, node: drawn}
    return {**parameters, "ways": [[swap.get(end, end) for end in way] for way in parameters["ways"]]}


def _nodes_around(ways: Collection[Collection[int]]) -> set[int]:
    """The node that all these links have in common. If there is none, all their nodes."""
    nodes = {end for way in ways for end in way} - {CLIENTS}
    return {node for node in nodes if all(node in way for way in ways)} or nodes


def _nodes_named(targets: Iterable[str]) -> set[int]:
    return {int(found[1]) for target in targets if (found := re.fullmatch(r"node (\d+)", target))}
