"""Takes snapshots in the background, so that a start after a crash has little to replay.

A replica's own snapshots limit only its own replay, and a node has thousands of replicas. This service limits the sum.
It snapshots replicas that have become quiet, and busy ones while the sum is too high, the longest replay first.
"""

from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.kv.interface import Storage

PLAN_SECONDS: Final = 1.0
QUIET_SECONDS: Final = 5.0

REPLAY_COST_MIN: Final = 32
"""A shorter replay costs less than opening the replica. The unit is a small entry: see `SnapshotStore.replay_cost`."""
INTERNAL_FACTOR: Final = 4
"""An internal topic waits for this many times as much, because each of its snapshots causes a trim."""
NODE_REPLAY_COST_MAX: Final = 16_384
"""Above this sum, busy replicas get snapshots too."""

QUIET_BYTES_PER_ENTRY: Final = 512
BUSY_BYTES_PER_ENTRY: Final = 64
"""How much a snapshot may write for each entry that it saves replaying. That of a busy replica is soon outdated."""

BUDGET_UNIT_BYTES: Final = 32 << 10
"""Each such part of a large snapshot counts as one more snapshot."""


class SnapshotScheduler(Service):
    """Spends `background_snapshots_per_second`. It wakes no Raft group, and idle ones cost it nothing."""

    def __init__(self, context: BrokerContext, storage: Storage) -> None:
        self._multi = context.multi
        self._storage = storage
        self._per_tick = context.config.background_snapshots_per_second * context.config.tick_seconds
        self._budget = 0.0
        self._plan_at = 0.0
        self._were_active: set[int] = set()
        self._candidates: dict[int, tuple[int, float]] = {}  # by group: its applied index, and since when
        self._planned: list[Replica] = []  # the next one is last
        self.replay_cost_min = REPLAY_COST_MIN
        self.quiet_seconds = QUIET_SECONDS

    @override
    def tick(self, now: float) -> None:
        """Take the planned snapshots that the budget allows."""
        if not self._per_tick:
            return
        self._were_active.update(self._multi.active)
        if now >= self._plan_at:
            self._plan_at = now + PLAN_SECONDS
            self._plan(now)
        self._budget = min(self._budget, 0) + self._per_tick
        while self._planned and self._budget > 0 and not self._multi.stalled:
            replica = self._planned.pop()
            if self._multi.replicas.get(replica.group_id) is replica and _can_snapshot(replica):
                self._take(replica)

    def _plan(self, now: float) -> None:
        before, self._candidates = self._candidates, {}
        group_ids = self._were_active.union(before)
        self._were_active = set()
        replicas = []
        for group_id in group_ids:
            replica = self._multi.replicas.get(group_id)
            if replica is not None and self._pays_off(replica, QUIET_BYTES_PER_ENTRY):
                applied, since = before.get(group_id, (0, now))
                self._candidates[group_id] = replica.applied, since if applied == replica.applied else now
                replicas.append(replica)
        replicas.sort(key=lambda one: (one.snapshots.replay_cost, one.group_id))
        self._planned = []
        left_cost = 0
        for replica in replicas:
            quiet = now - self._candidates[replica.group_id][1] >= self.quiet_seconds
            too_much = left_cost + replica.snapshots.replay_cost > NODE_REPLAY_COST_MAX
            if quiet or (too_much and self._pays_off(replica, BUSY_BYTES_PER_ENTRY)):
                self._planned.append(replica)
            else:
                left_cost += replica.snapshots.replay_cost

    def _pays_off(self, replica: Replica, bytes_per_entry: int) -> bool:
        cost = replica.snapshots.replay_cost
        cost_min = self.replay_cost_min * (INTERNAL_FACTOR if replica.partition is None else 1)
        return cost >= cost_min and cost * bytes_per_entry >= replica.snapshots.newest_size_bytes

    def _take(self, replica: Replica) -> None:
        replica.take_snapshot(self._multi.next_batch)
        self._budget -= 1 + replica.snapshots.newest_size_bytes // BUDGET_UNIT_BYTES
        if not self._planned:
            self._multi.is_durable(self._storage.sequence_number() + 1)  # asks for a sync; an idle node has no other


def _can_snapshot(replica: Replica) -> bool:
    """In repair mode the state may be ahead of the log."""
    return replica.stopped is None and not replica.log.has_damage and replica.applied <= replica.log.last_index()
