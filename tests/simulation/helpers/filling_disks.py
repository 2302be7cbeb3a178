"""Disks whose free space follows the nodes' logs, as `DiskMonitor` would report it."""

from functools import partial

from quorumlog.chaos.sim.cluster import node as sim_node
from quorumlog.chaos.sim.cluster.watching import Watcher
from quorumlog.node.metadata.placing import copy_space
from quorumlog.node.replica import snapshots

TOTAL_BYTES = 1 << 30
MARGIN_BYTES = 10 << 20
"""From where a disk counts as filling to where its node stops all writes."""
FREE_BYTES_MIN = MARGIN_BYTES // 4
"""The setting that leads to this margin."""
LOOK_SECONDS = 0.1


def scale_down(monkeypatch):
    """Let a few megabytes fill a disk. Call it before any node starts."""
    monkeypatch.setattr(sim_node, "NodeConfig", partial(sim_node.NodeConfig, disk_free_bytes_min=FREE_BYTES_MIN))
    monkeypatch.setattr(copy_space, "MARGIN_BYTES_MIN", 0)
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", MARGIN_BYTES // 40)  # a log is cut only at a snapshot
    assert copy_space.copy_floor_bytes(FREE_BYTES_MIN, TOTAL_BYTES) == FREE_BYTES_MIN + MARGIN_BYTES


class Disks(Watcher):
    """One for each node. All are roomy until `fill`."""

    def __init__(self, world):
        self._world = world
        self._foreign_bytes = dict.fromkeys(world.nodes, 0)
        """By node id: what other programs have stored."""
        self.filling = set()
        """The ids of the nodes whose disks are filling."""
        self.reliefs = 0
        """How often a disk has stopped filling."""
        self.has_stopped_a_node = False
        world.watchers.append(self)
        self._look_at_all()

    def fill(self, node):
        """Let other programs take so much that the disk is a tenth into its margin."""
        free_bytes = FREE_BYTES_MIN + MARGIN_BYTES * 9 // 10
        self._foreign_bytes[node.node_id] = TOTAL_BYTES - log_bytes(node) - free_bytes
        self._look(node)

    def free_all(self):
        self._foreign_bytes = dict.fromkeys(self._foreign_bytes, 0)

    @property
    def is_crowded(self):
        """Whether a disk was filled, and not freed since."""
        return any(self._foreign_bytes.values())

    def on_started(self, node):
        self._look(node)

    def _look_at_all(self):
        for node in self._world.nodes.values():
            if node.broker is not None:
                self._look(node)
        self._world.after(LOOK_SECONDS, self._look_at_all)

    def _look(self, node):
        gate = node.broker.gate
        gate.disk_total_bytes = TOTAL_BYTES
        gate.disk_free_bytes = TOTAL_BYTES - self._foreign_bytes[node.node_id] - log_bytes(node)
        gate.copy_floor_bytes = FREE_BYTES_MIN + MARGIN_BYTES
        gate.disk_full = "the disk is full" if gate.disk_free_bytes < FREE_BYTES_MIN else None
        self.has_stopped_a_node |= gate.disk_full is not None
        if gate.disk_free_bytes < gate.copy_floor_bytes:
            self.filling.add(node.node_id)
        elif node.node_id in self.filling:
            self.filling.remove(node.node_id)
            self.reliefs += 1


def log_bytes(node):
    return sum(replica.log.size_bytes for replica in node.broker.multi.replicas.values())
