"""Reassignment scheduler: the leader of `__cluster` updates target assignments, a few Raft groups at a time.

`__cluster` is the Raft group of the cluster metadata, and a target assignment lists the nodes that should host a Raft
group. metadata/placing/reassigning.py chooses the targets, and the scheduler only writes them. Each group's leader
moves the replicas and reports when it is done (reassignment.py). A move takes one of `moving_groups_max` slots until
then.
"""

import logging
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, override

from quorumlog.node.broker.core.cluster.copy_progress import paused_nodes
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.placing import reassigning
from quorumlog.node.metadata.placing.copy_space import SpaceSurvey
from quorumlog.node.metadata.topics import Partition, PlacedReplica
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2, internal_pb2

log = logging.getLogger(__name__)

ROUND_SECONDS: Final = 0.25
"""Interval between checks for work. Scanning all Raft groups is costly, but a scan runs only if the cluster's state
has changed and some groups need to move.
"""

REFILL_SECONDS: Final = 0.005
REFILL_PER_GROUP_SECONDS: Final = 30e-6
"""A finished move's slot is reused after REFILL_SECONDS, plus this much per Raft group in the cluster. The delay grows
because planning takes longer with more groups.
"""

LEADERLESS_SECONDS: Final = 10.0
"""A moving Raft group with no known leader for this long is "stranded" and gives up its slot: its replicas may be
waiting for an operator, although their nodes are healthy. This node learns the leaders of groups that it does not host
from node/coordination, so without that service all such groups look leaderless.
"""


class _Inputs(NamedTuple):
    """All that a decision depends on."""

    applied: int
    """The applied index of `__cluster`."""
    unfit: frozenset[int]
    """Nodes that are down or not ready."""
    full: frozenset[int]
    low: frozenset[int]
    """Nodes that have too little free space to build replicas."""
    stranded: frozenset[int]
    """Raft groups; see LEADERLESS_SECONDS."""
    survey: SpaceSurvey | None
    """None while the sizes are not known, and then no copy starts."""


class ReassignmentScheduler(Service):
    """While this node leads `__cluster`: replaces lost replicas, drains nodes, and chooses the voters of `__cluster`.

    Args:
        may_hand_over: returns whether a node with an empty data folder may join now. Normally it must wait until its
            node id is no longer a voter of `__cluster`.
    """

    def __init__(self, context: BrokerContext, may_hand_over: Callable[[int], bool]) -> None:
        self._catalogue = context.catalogue
        self._cluster = context.cluster
        self._clock = context.clock
        self._tasks = context.tasks
        self._changes = context.changes
        self._unfit = context.health.unfit_to_vote
        self._full = context.health.full
        self._low = context.health.low
        self._space = context.space
        self._is_led: Callable[[int], bool] = lambda group_id: context.router.leader_of(group_id) is not None
        self._may_hand_over = may_hand_over
        self._groups_max = context.config.moving_groups_max
        """The limit on concurrent moves. Stuck moves do not count, or they could block all others forever."""
        self._next_round = 0.0
        self._proposed = False
        self._refilling = False
        self._idle_at: _Inputs | None = None
        """The inputs of the last decision that found no work."""
        self._moving: set[int] = set()
        """The Raft groups whose moves were under way and able to progress when `_decide` last checked."""
        self._leaderless_since: dict[int, float] = {}

    @override
    def tick(self, now: float) -> None:
        """Check for needed reassignments every ROUND_SECONDS. Only one command is proposed at a time."""
        if now >= self._next_round:
            self._look(now)

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """When a Raft group reaches its target assignment, start the next moves without waiting for a round."""
        if self._refilling or not any(group.settled for group in change.moved) or not self._cluster.takes_requests:
            return
        self._refilling = True

        def refill() -> None:
            self._refilling = False
            self._look(self._clock.now())

        count = self._catalogue.assignments.leaders.total()
        self._tasks.later(REFILL_SECONDS + count * REFILL_PER_GROUP_SECONDS, refill)

    def _look(self, now: float) -> None:
        if self._proposed or not self._cluster.takes_requests:
            return
        self._next_round = now + ROUND_SECONDS
        self._tasks.spawn(self._heal())

    async def _heal(self) -> None:
        self._proposed = True
        outcome = await self._changes.heal(self._decide_if_changed)
        self._proposed = False
        if isinstance(outcome, client_pb2.Error) and not outcome.retriable:
            # Unexpected, since the command was built from the current metadata. The next round decides again.
            log.warning("a reassignment was rejected: %s", outcome.message)

    def _decide_if_changed(self) -> internal_pb2.ClusterCommand | None:
        replica = self._cluster.replica
        assert replica is not None
        inputs = _Inputs(
            applied=replica.applied,
            unfit=frozenset(self._unfit()),
            full=frozenset(self._full()),
            low=frozenset(self._low()),
            stranded=self._stranded(self._clock.now()),
            survey=self._space.latest if self._space.is_current else None,
        )
        if inputs == self._idle_at:
            return None
        command = self._decide(replica, inputs)
        if command is None:
            self._idle_at = inputs
        return command

    def _stranded(self, now: float) -> frozenset[int]:
        before = self._leaderless_since
        self._leaderless_since = {one: before.get(one, now) for one in self._moving if not self._is_led(one)}
        return frozenset(one for one, since in self._leaderless_since.items() if now - since >= LEADERLESS_SECONDS)

    def _decide(self, replica: Replica, inputs: _Inputs) -> internal_pb2.ClusterCommand | None:
        unfit = inputs.unfit
        full = inputs.full
        raft = replica.raft
        now = replica.configuration
        if not now.joint and raft.configuration_index <= raft.commit_index:
            wiped = [voter for voter in now.voters if voter in unfit and not self._may_hand_over(voter)]
            voters = reassigning.voters(self._catalogue, now.voters, replica.node_id, unfit, wiped)
            if voters is not None:
                log.info("changing the voters of the metadata group to %s", list(voters.voters))
                return internal_pb2.ClusterCommand(change_voters=voters)
        self._moving = self._on_their_way(inputs)
        room = self._groups_max - len(self._moving - inputs.stranded)
        if room <= 0 or inputs.survey is None:
            return None
        plan = reassigning.heal(
            self._catalogue, unfit | full, only_full=full - unfit, groups_max=room, survey=inputs.survey
        )
        for change in plan.changes:
            log.info(
                "reassigning %s partition %d from nodes %s to %s",
                change.topic,
                change.partition,
                list(change.before),
                list(change.after),
            )
        return plan.command if plan.groups else None

    def _on_their_way(self, inputs: _Inputs) -> set[int]:
        return {
            partition.group_id
            for _, partition in filter(None, map(self._catalogue.partition_of, self._catalogue.assignments.incomplete))
            if partition.placement_version > 0 and not partition.settled and self._gets_on(partition, inputs)
        }

    def _gets_on(self, partition: Partition, inputs: _Inputs) -> bool:
        """Whether a move can progress: the new nodes are fit and have space, and a majority of both the old and the
        target replicas is available.
        """

        def gone(replicas: Iterable[PlacedReplica]) -> int:
            nodes = self._catalogue.nodes
            return sum(one.node_id in inputs.unfit or one.is_wiped(nodes) for one in replicas)

        if partition.in_doubt and not partition.leaving:
            # After a forced recovery of `__cluster`, partitions are `in_doubt`: their actual replicas are unknown. Most
            # have nothing to copy, so they take no slot.
            return False
        voted = partition.voted
        new = [one for one in partition.placed if partition.in_doubt or one not in voted]
        paused = paused_nodes(self._space.latest.size_bytes(partition.group_id), inputs.full, inputs.low)
        if gone(new) or any(one.node_id in paused for one in new):
            return False
        return 2 * gone(voted) < len(voted) and 2 * gone(partition.placed) < len(partition.placed)
