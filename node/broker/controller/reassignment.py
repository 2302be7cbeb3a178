"""Changes the membership of the Raft groups led here until it matches their target assignment.

The cluster metadata (the Raft group `__cluster`) holds the target assignment, and a Raft group's own log holds its
voters. The leader closes the gap: new replicas join as learners and become voters once they have caught up, and the
same change removes the old ones. When the target configuration is committed, the leader reports that to `__cluster`,
which marks the group as settled. The removed nodes may then delete their replicas.

A Raft group is "recovered" when an operator has forced it to restart from one replica, after it lost its majority.
"""

import contextlib
from collections.abc import Collection, Iterable
from typing import Final, override

from quorumlog.node.broker.core.cluster.copy_progress import paused_nodes
from quorumlog.node.broker.core.cluster.metadata_group import Outcome
from quorumlog.node.broker.core.cluster.replica_manager import era_of
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.leadership.key_indexes import KeyIndexes
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID, HostedGroup, Partition, hosted_group
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2, internal_pb2
from quorumlog.raft import Configuration, ConfigurationRefused, NodeId, NotLeader, Term

MOVE_SECONDS: Final = 0.2
FIRST_LOOK_SECONDS: Final = 0.005
"""Delay of the first check after a new target assignment. It is short because a small Raft group needs only a few round
trips per step, and the scheduler runs only a limited number of moves at once.
"""
REPORT_SECONDS: Final = 5.0
INDEX_WAIT_SECONDS: Final = 600.0
"""How long a leader that must leave waits for a successor that can answer lookups."""
REPORTED_AT_ONCE_MAX: Final = 1024
"""The most Raft groups in one report to `__cluster`."""
ACTIVE_PER_ROUND: Final = 250
"""Raft groups that were active (not idle) are checked even if their assignment has not changed. These checks are spaced
out, so that they average at most this many groups per round. The limit matters while a node is down, because every Raft
group with a replica on that node then stays active.
"""


class Reassigner(Service):
    """Moves the configurations of the groups led here towards the target assignment.

    Args:
        incarnation: the random id of this node's data folder.
    """

    def __init__(self, context: BrokerContext, incarnation: bytes, key_indexes: KeyIndexes) -> None:
        self._key_indexes = key_indexes
        self._awaiting_index: dict[int, float] = {}
        self._incarnation = incarnation
        self._multi = context.multi
        self._catalogue = context.catalogue
        self._cluster = context.cluster
        self._clock = context.clock
        self._timers = context.timers
        self._health = context.health
        self._paused_for: set[int] = set()
        """The nodes that were low on disk space at the last round, or have said so since."""
        self._next_round = 0.0
        self._reporting = False
        self._inheriting: set[int] = set()
        self._inherited: dict[int, Term] = {}
        """By Raft group: the term in which this node told `__cluster` that the group was recovered here. The report is
        sent only once per term, or this node and a former leader unaware of the recovery would keep contradicting each
        other.
        """
        self._asking: set[int] = set()
        self._caught_up: dict[int, Term] = {}
        """By Raft group: the term in which the local metadata was confirmed as current; see `_is_behind`."""
        self._at_rest: dict[int, tuple[Partition, Configuration, Term]] = {}
        """Raft groups that needed no change at the last check, with the state that was checked."""
        self._unchecked: set[int] = set()
        """Raft groups to check in the next round. An idle group in `_at_rest` needs no check until its target
        assignment changes.
        """
        self._generation = 0
        self._leaders = context.leaders
        self._leader_changes = 0
        self._were_active: set[int] = set()
        self._rounds_waited = 0

    @override
    def tick(self, now: float) -> None:
        """Run a round every MOVE_SECONDS: check the Raft groups that may have changed."""
        self._were_active.update(self._multi.active)
        if now < self._next_round:
            return
        self._next_round = now + MOVE_SECONDS
        self._paused_for = self._health.low()
        replicas = self._multi.replicas
        if self._generation != self._catalogue.generation:
            self._generation = self._catalogue.generation
            self._unchecked.update(replicas)
        self._rounds_waited += 1
        new_leaders = self._leader_changes != self._leaders.changes
        self._leader_changes = self._leaders.changes
        if sweeps := new_leaders or self._rounds_waited * ACTIVE_PER_ROUND >= len(self._were_active):
            self._unchecked |= self._were_active
            self._were_active = set()
            self._rounds_waited = 0
        led = [one for one in sorted({CLUSTER_GROUP_ID, *self._unchecked}) if one in replicas and replicas[one].leads]
        self._look(replicas[one] for one in led)
        if sweeps:
            self._at_rest = {one: self._at_rest[one] for one in led if one in self._at_rest}
            self._inherited = {one: term for one, term in self._inherited.items() if one in replicas}
            self._awaiting_index = {one: at for one, at in self._awaiting_index.items() if one in replicas}
            self._caught_up = {one: term for one, term in self._caught_up.items() if one in replicas}
        self._unchecked = {one for one in led if one not in self._at_rest}

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """Schedule checks of the Raft groups that have got a new target assignment or have reached theirs."""
        self._unchecked.update(self._multi.replicas if change.recovered else (one.group_id for one in change.moved))
        self._follow([group.group_id for group in change.moved], FIRST_LOOK_SECONDS)

    def on_disk_low(self, node_id: int) -> None:
        """Pause the copies to a node at once: they could use up its margin before the next round."""

        def look() -> None:
            moving = filter(self._leads_moving, sorted(self._catalogue.assignments.incomplete))
            self._look(self._multi.replicas[group_id] for group_id in moving)

        if node_id not in self._paused_for:
            self._paused_for.add(node_id)
            self._timers.at(self._clock.now(), look)

    def _follow(self, group_ids: Iterable[int], pause_seconds: float) -> None:
        """Recheck the moving Raft groups led here at growing intervals, until the interval reaches MOVE_SECONDS."""

        def look() -> None:
            self._look(replica for replica in map(self._multi.replicas.get, moving) if replica is not None)
            self._follow(moving, 1.5 * pause_seconds)

        if pause_seconds < MOVE_SECONDS and (moving := list(filter(self._leads_moving, group_ids))):
            self._timers.at(self._clock.now() + pause_seconds, look)

    def _leads_moving(self, group_id: int) -> bool:
        replica = self._multi.replicas.get(group_id)
        found = self._catalogue.partition_of(group_id)
        return replica is not None and replica.leads and found is not None and not found[1].settled

    def _look(self, replicas: Iterable[Replica]) -> None:
        settled: list[tuple[Replica, HostedGroup]] = []
        for replica in replicas:
            rested = self._at_rest.pop(replica.group_id, None)
            if not replica.ready_to_decide or replica.raft.transferring_to is not None:
                continue
            if replica.group_id == CLUSTER_GROUP_ID:
                voters = self._catalogue.voters
                version = self._catalogue.voters_version
                self._move(replica, voters, self._catalogue.nodes.keys() - set(voters), version)
                continue
            found = self._catalogue.partition_of(replica.group_id)
            if found is None:
                continue
            state = found[1], replica.configuration, replica.raft.term
            if rested == state:
                self._at_rest[replica.group_id] = state
                continue
            group = hosted_group(*found)
            recovered = era_of(replica) > group.settled_era
            told = self._inherited.get(replica.group_id) == replica.raft.term
            unknown = recovered and not told and not found[1].may_be_on(replica.node_id)
            if inherits := unknown or group.names_another(replica.node_id, self._incarnation):
                self._inherit(replica)
            if group.placement_version == 0 and not group.settled:
                # A new Raft group is settled as soon as its leader has committed an entry. Do not wait for the assigned
                # replicas: after a recovery of the group or of `__cluster` they may be gone, and only a later target
                # assignment can replace them.
                settled.append((replica, group))
                continue
            # A recovery makes the Raft group's earlier report obsolete, so it must report again. Until then, nodes that
            # have hosted it since the recovery keep their replicas, even if they are not in the target assignment.
            reported = group.settled and not recovered
            there = replica.voters == tuple(sorted(group.replicas)) and not replica.configuration.learners
            if reported and there:
                if not inherits:
                    self._at_rest[replica.group_id] = state
                continue
            if self._is_behind(replica, group):
                continue
            paused = paused_nodes(replica.log.size_bytes, self._health.full(), self._health.low())
            if without_room := ({*group.replicas} - {*replica.voters}) & paused:
                # A recovered Raft group is short of replicas, so it adds every target node that has disk space.
                coming = group.replicas if recovered else replica.configuration.learners
                self._wait_for_room(replica, {*coming} - {*replica.voters} - without_room)
            elif self._move(replica, group.replicas, (), group.placement_version) and not reported:
                settled.append((replica, group))
            if recovered:
                self._promote_one(replica, group.replicas)
        if settled and not self._reporting:
            self._report(settled[:REPORTED_AT_ONCE_MAX])

    def _inherit(self, replica: Replica) -> None:
        """Tell `__cluster` that a Raft group was recovered from this node's replica, which the metadata still lists as
        lost or moved away.
        """
        group_id = replica.group_id
        term = replica.raft.term

        def on_outcome(outcome: Outcome) -> None:
            self._inheriting.discard(group_id)
            if not isinstance(outcome, client_pb2.Error):
                self._inherited[group_id] = term

        if group_id not in self._inheriting:
            self._inheriting.add(group_id)
            heir = internal_pb2.InheritReplica(
                group_id=group_id, node_id=replica.node_id, incarnation=self._incarnation, era=era_of(replica)
            )
            command = internal_pb2.ClusterCommand(inherit_replica=heir)
            self._cluster.submit(command, REPORT_SECONDS, on_outcome)

    def _is_behind(self, replica: Replica, group: HostedGroup) -> bool:
        """Whether a move must wait, because an earlier leader acted on a target assignment that this node lacks.

        That assignment may never arrive: it can be lost in a recovery of `__cluster`. So once per term this node
        catches up with the leader of `__cluster`, and then trusts its own metadata.
        """
        group_id = replica.group_id
        term = replica.raft.term
        if replica.configuration.version <= group.placement_version or self._caught_up.get(group_id) == term:
            return False

        def on_caught_up(caught_up: bool) -> None:
            self._asking.discard(group_id)
            if caught_up:
                self._caught_up[group_id] = term

        if group_id not in self._asking:
            self._asking.add(group_id)
            self._cluster.catch_up(on_caught_up)
        return True

    def _wait_for_room(self, replica: Replica, learning: Collection[int]) -> None:
        """Pause a move while a target node lacks disk space: keep the voters, and make `learning` the learners.

        That node must not be a learner: it would get entries, and once it is full the partition would reject writes.
        """
        now = replica.raft.configuration
        learners = {NodeId(learner) for learner in learning}
        if learners == set(now.learners) or now.joint or replica.raft.configuration_index > replica.raft.commit_index:
            return
        with contextlib.suppress(ConfigurationRefused, NotLeader):
            replica.raft.propose_configuration(sorted(now.voters), sorted(learners), now.version)
            self._multi.touch(replica)

    def _promote_one(self, replica: Replica, wanted: Collection[int]) -> None:
        """Promote one learner to voter without waiting for the other learners.

        A recovered Raft group begins with one voter. Waiting for a learner that stays down would leave acknowledged
        writes depending on a single disk.
        """
        now = replica.raft.configuration
        for learner in sorted(set(now.learners).intersection(wanted)):
            rest = [other for other in now.learners if other != learner]
            with contextlib.suppress(ConfigurationRefused, NotLeader):
                replica.raft.propose_configuration([*now.voters, learner], rest, now.version)
                self._multi.touch(replica)
                return

    def _move(self, replica: Replica, voters: Collection[int], learners: Collection[int], version: int) -> bool:
        """Take the next step towards these voters and learners. Returns True once that configuration is committed."""
        raft = replica.raft
        now = raft.configuration
        # Never lower the version, even if its assignment was lost (see `_is_behind`). The version protects replicas
        # from deletion by a node with stale metadata. For example, a node joins the group at version 5, while its
        # metadata still shows version 4, which does not list the node. It keeps its replica only because 5 is newer.
        version = max(version, now.version)
        if now.joint or raft.configuration_index > raft.commit_index or not voters:
            return False
        wanted = {NodeId(voter) for voter in voters}
        learning = {NodeId(learner) for learner in learners}
        coming = wanted - set(now.voters)
        if coming or wanted != set(now.voters):
            # First record the target's version and add the future voters as learners. The voters change afterwards.
            next_voters = set(now.voters)
            next_learners = (learning | coming) - set(now.voters)
            if next_learners == set(now.learners) and version == now.version:
                if not _most_have_answered(replica, wanted) or self._awaits_index(replica, wanted):
                    return False
                next_voters = wanted
                next_learners = learning
        else:
            next_voters = wanted
            next_learners = learning
        if (next_voters, next_learners) == (set(now.voters), set(now.learners)) and version <= now.version:
            return True
        try:
            raft.propose_configuration(sorted(next_voters), sorted(next_learners), version)
        except ConfigurationRefused, NotLeader:
            return False  # usually because a learner has not caught up yet
        if replica.node_id not in next_voters:  # it steps down when the change is committed
            self._leaders.prepare_to_resign(replica)
        self._multi.touch(replica)
        return False

    def _awaits_index(self, replica: Replica, voters: Collection[NodeId]) -> bool:
        if replica.node_id in voters or not all(self._key_indexes.would_stall(replica, one) for one in voters):
            self._awaiting_index.pop(replica.group_id, None)
            return False
        now = self._clock.now()
        return now < self._awaiting_index.setdefault(replica.group_id, now) + INDEX_WAIT_SECONDS

    def _report(self, groups: list[tuple[Replica, HostedGroup]]) -> None:
        self._reporting = True
        report = internal_pb2.ReportPlacement()
        for replica, group in groups:
            report.groups.add(group_id=group.group_id, placement_version=group.placement_version, era=era_of(replica))

        def on_outcome(_: object) -> None:
            self._reporting = False

        self._cluster.submit(internal_pb2.ClusterCommand(report_placement=report), REPORT_SECONDS, on_outcome)


def _most_have_answered(leader: Replica, voters: Collection[NodeId]) -> bool:
    """Whether a majority of the future voters has acknowledged the latest configuration. Nodes that have just failed
    still look alive, and switching to them would stall a Raft group that has a working majority.
    """
    peers = (leader.raft.progress(voter) for voter in voters if voter != leader.node_id)
    silent = sum(progress is None or progress.match_index < leader.raft.configuration_index for progress in peers)
    return 2 * silent < len(voters)
