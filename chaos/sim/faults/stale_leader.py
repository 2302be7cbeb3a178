"""A fault that is aimed: a leader is sent a snapshot of entries of which it has others, while its disk is busy.

Its successor's log has to begin within the few entries that it took in vain. Partitions of a length that is drawn
seldom end just then.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from typing import Final

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.faults.context import FaultContext
from quorumlog.chaos.sim.faults.disks import slow_down
from quorumlog.chaos.sim.faults.networks import around
from quorumlog.node.replica.replica import Replica

ALONE_SECONDS_MAX: Final = 8.0
"""An election, and the slower round of retention."""

LOOK_SECONDS: Final = 0.05

SLOW_SECONDS: Final = 3.0
"""A snapshot that was offered in vain is offered again within a second."""


def outrun(field: FaultContext, rng: random.Random) -> bool:
    """A leader is cut off until a successor has folded, and dropped from its log the place where their logs part, or
    for `ALONE_SECONDS_MAX`. Then its disk is slow for a while.
    """
    node, world = _busy_leader(field, rng), field.world
    links = around(field, node.node_id) - world.cut if node is not None else set()
    if node is None or not links:
        return False
    led = {group_id: (replica, replica.raft.term) for group_id, replica in _replicas(node).items() if replica.leads}
    folded: set[int] = set()
    until = world.clock.now() + ALONE_SECONDS_MAX

    def look() -> None:
        passed = world.clock.now() >= until
        for other, replica in list(_successors(field, led)):
            passed = passed or replica.raft.first_index > replica.tail.noop_index
            if replica.group_id not in folded and other.broker is not None:
                folded.add(replica.group_id)
                other.enter(other.broker.snapshot_all)
        if not passed:
            field.later(LOOK_SECONDS, look)
            return
        field.tell(f"node {node.node_id} is not alone any more")
        world.cut -= links
        slow_down(field, node, rng.uniform(0.5, 1.5) / world.faults.sync_max, SLOW_SECONDS)

    field.tell(f"node {node.node_id} is alone until the others have outrun it")
    world.cut |= links
    look()
    return True


def _busy_leader(field: FaultContext, rng: random.Random) -> SimNode | None:
    """Rather one with open entries of a state machine: of such a log all is dropped that a fold stands for."""
    busy = [
        node
        for node in field.nodes()
        if not node.paused
        for replica in _replicas(node).values()
        if replica.partition is None and replica.leads and replica.raft.last_index > replica.raft.commit_index
    ]
    return rng.choice(busy) if busy else field.leader(rng)


def _successors(field: FaultContext, led: Mapping[int, tuple[Replica, int]]) -> Iterator[tuple[SimNode, Replica]]:
    """Leaders of later terms that have begun where one of these, which led in that term, has another entry."""
    for node in field.nodes():
        for group_id, (old, term) in led.items():
            replica = _replicas(node).get(group_id)
            if replica is None or not replica.ready_to_decide or replica.raft.term <= term:
                continue
            if replica.tail.noop_index <= old.raft.last_index:
                yield node, replica


def _replicas(node: SimNode) -> Mapping[int, Replica]:
    return node.broker.multi.replicas if node.broker is not None else {}
