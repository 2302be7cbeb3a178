"""Tracks which replicas are in sync, for reporting only: a write needs a Raft majority regardless.

A leader knows which of its followers are behind. A restarted node also knows which of its own replicas are still
catching up. Both report only the replicas that are behind, so a healthy cluster sends nothing. A quiesced (idle) Raft
group has no follower that lags, and is not checked.
"""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf
from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.leadership.catch_up import CatchUpTracker
from quorumlog.node.broker.leadership.follower_lag import FollowerLag
from quorumlog.node.broker.leadership.key_indexes import KeyIndexes
from quorumlog.node.broker.leadership.lag_reports import Lagging, LagReports
from quorumlog.node.metadata.topics import Partition
from quorumlog.node.replica.replica import Replica

ROUND_SECONDS: Final = 0.15
GROUPS_PER_TICK_MAX: Final = 200
HANDOVER_SECONDS: Final = 3.0
"""How long a former leader's report of lagging followers stays valid.

The new leader reads that report to learn which followers were already out of sync.
"""


@dataclass(slots=True)
class _Led:
    term: int
    seen_at: float
    followers: dict[int, FollowerLag] = field(default_factory=dict)


class InSyncReplicas(Service):
    """Watches the followers of the groups that this node leads, and uses peers' reports for the other groups."""

    def __init__(self, context: BrokerContext, session_id: int, catch_up: CatchUpTracker) -> None:
        self._node_id = context.node_id
        self._catalogue = context.catalogue
        self._multi = context.multi
        self._liveness = context.liveness
        self._gate = context.gate
        self._clock = context.clock
        self._catch_up = catch_up
        self._reports = LagReports(context, session_id)
        self.key_indexes = KeyIndexes(self._reports)
        self._led: dict[int, _Led] = {}
        self._round: list[int] = []
        self._next_round = 0.0
        self._in_touch_at: dict[int, float] = {}

    def of_partition(self, partition: Partition, leader_id: int) -> list[int]:
        """The leader, and the nodes of the target assignment that are in sync with it."""
        moving = partition.placement_version > 0 and not partition.settled
        voters = (one for one in partition.placed if not moving or one in partition.voted)
        intact = (one.node_id for one in voters if not one.is_wiped(self._catalogue.nodes))
        holders = partition.holders
        followers = (one for one in intact if one != leader_id)
        return [leader_id, *(one for one in followers if self._follows(partition.group_id, one, leader_id, holders))]

    def expected(self, partition: Partition) -> list[int]:
        """The target assignment, filled up to the replication factor.

        A node that lost its data is removed from the assignment, but the partition must look under-replicated until
        that replica is replaced. The gap is filled with the most recently admitted node, normally the same node after
        it has rejoined.
        """
        replicas = list(partition.replicas)
        nodes = self._catalogue.nodes
        if (missing := partition.replicas_wanted - len(replicas)) > 0:
            others = nodes.keys() - self._catalogue.draining - set(replicas)
            replicas += sorted(others, key=lambda one: (-nodes[one].admitted_at_version, one))[:missing]
        return replicas

    def has_follower(self, led: Replica, node_id: int) -> bool:
        """Whether a follower of a group that this node leads is in sync."""
        return self._follows(led.group_id, node_id, self._node_id, led.voters)

    def lacks_replicas(self, led: Replica) -> bool:
        """Whether a group that this node leads has a voter out of sync, or fewer voters than it should."""
        place = self._catalogue.partition_of(led.group_id)
        if place is not None and len(led.voters) < len(self.expected(place[1])):
            return True
        return not all(self.has_follower(led, one) for one in led.voters if one != self._node_id)

    def _follows(self, group_id: int, node_id: int, leader_id: int, voters: Collection[int]) -> bool:
        if node_id == self._node_id:
            running = not self._gate.stopping
        else:
            running = self._liveness.is_alive(node_id) and not self._liveness.is_stopping(node_id)
        own = self._reports.of(node_id)
        if not running or (own is not None and own.whole_node):
            return False
        if own is None or self._reports.of(leader_id) is None:
            return False
        return not self._is_reported(group_id, node_id, {node_id, leader_id, *voters})

    def _is_reported(self, group_id: int, node_id: int, reporters: Collection[int]) -> bool:
        return any(
            (report := self._reports.of(one)) is not None
            and group_id in report.groups.get(node_id, ())
            and (one in (node_id, self._node_id) or self._was_in_touch(one))
            for one in reporters
        )

    def _was_in_touch(self, node_id: int) -> bool:
        """Whether the node was reachable recently. If not, its report is ignored, since no update could arrive."""
        lately = self._clock.now() < self._in_touch_at.get(node_id, -inf) + HANDOVER_SECONDS
        return lately or not self._liveness.out_of_touch([node_id])

    @override
    def tick(self, now: float) -> None:
        """Check the next few Raft groups that are not quiesced. Publish a report once all are checked."""
        if not self._round:
            if now < self._next_round:
                return
            led = (group_id for group_id in self._multi.awake if self._multi.replicas[group_id].leads)
            self._round = sorted({*led, *self._led})
            self._next_round = now + ROUND_SECONDS
        for group_id in self._round[:GROUPS_PER_TICK_MAX]:
            self._look_at(group_id, now)
        del self._round[:GROUPS_PER_TICK_MAX]
        if not self._round:
            self._in_touch_at |= {
                one: now for one, peer in self._liveness.peers.items() if peer.alive and peer.hears_me
            }
            self._reports.publish(self._lagging(), now)

    def _look_at(self, group_id: int, now: float) -> None:
        replica = self._multi.replicas.get(group_id)
        led = self._led.get(group_id)
        if replica is None or replica.raft.quiesced:
            self._led.pop(group_id, None)
        elif replica.ready_to_decide:  # before a new leader is ready, its commit index may be too low
            if led is None or led.term != replica.raft.term:
                led = _Led(replica.raft.term, now)
                self._led[group_id] = led
            self._time_followers(replica, led, now)
        elif led is not None and now >= led.seen_at + HANDOVER_SECONDS:
            del self._led[group_id]

    def _time_followers(self, replica: Replica, led: _Led, now: float) -> None:
        raft = replica.raft
        before = led.followers
        led.followers = {}
        led.seen_at = now
        for node_id in replica.members:
            if (progress := raft.progress(node_id)) is None:
                continue
            if (lag := before.get(node_id)) is None:
                trusted = node_id in replica.voters and not self._is_reported(replica.group_id, node_id, replica.voters)
                lag = FollowerLag(trusted, raft.commit_index, now)
            lag.update(progress.counted_index, raft.commit_index, now)
            if not (progress.counting and self._liveness.is_alive(node_id)):
                lag.leave()
            led.followers[node_id] = lag

    def _lagging(self) -> Lagging:
        groups = defaultdict[int, list[int]](list)
        for group_id, led in self._led.items():
            for node_id, lag in led.followers.items():
                if not lag.in_sync:
                    groups[node_id].append(group_id)
        if behind := self._catch_up.behind:
            groups[self._node_id] += behind
        lagging = {node_id: frozenset(ids) for node_id, ids in groups.items()}
        return Lagging(lagging, whole_node=behind is None, indexed=self.key_indexes.ready)
