"""Where a node keeps what waits. Under faults these fill; in a cluster that is well each one runs empty now and then.

A bound would show a leak only after thousands of items; that one is left shows the first.
"""

from __future__ import annotations

from collections.abc import Sized

from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.broker import Broker


def occupied(world: World) -> set[str]:
    """The queues of running nodes that hold something now, by name."""
    dead = {node_id for node_id, node in world.nodes.items() if node.dead}
    return {
        f"{name} on node {node_id}"
        for node_id, broker in world.brokers().items()
        for name, queue in _queues(broker, dead).items()
        if len(queue)
    }


def _queues(broker: Broker, dead: set[int]) -> dict[str, Sized]:
    queues: dict[str, Sized] = {
        "control packets": broker.outbox._control,
        "bulk packets": broker.outbox._bulk,
        "answers that wait for a sync": broker.multi._unsynced,
        "writes that were pushed back": broker.multi._refused or (),
        "commands forwarded to __cluster": broker.cluster._forwards,
        "barriers of __cluster": broker.cluster._barriers,
        "answers awaited of __cluster": broker.cluster._awaited,
        "fetches being read": broker.fetching._reading,
        "snapshots being sent": [one for one in broker.snapshots._sending.values() if one.peer not in dead],
        "snapshots being received": broker.snapshots._receiving,
        "questions for damaged entries": broker.entry_repair._unanswered,
        "transfers": broker.transfers._under_way,
    }
    for group_id, replica in broker.multi.replicas.items():
        queues[f"proposers of group {group_id}"] = replica._waiting
        queues[f"reads of group {group_id}"] = replica._reads
        queues[f"confirmed reads of group {group_id}"] = replica._confirmed
    for group_id, coordinator in broker.groups._coordinators.items():
        queues[f"joins at group {group_id}"] = coordinator._adding
    return queues
