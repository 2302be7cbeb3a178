"""Changes the membership of the Raft groups led here until it matches their target assignment.

The catalogue holds the target assignment, a group's own log says who votes. The leader of a group closes the gap: new
replicas first learn, and vote once they have caught up; then those that the target assignment does not name go, in the
same change. When the group has committed under a configuration that is the target assignment, `__cluster` is told, and
whoever is left out may forget the group.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from typing import Final

from quorumlog.node.broker.core.cluster.metadata_group import Outcome
from quorumlog.node.broker.core.cluster.replica_manager import era_of
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID, HostedGroup, Partition, hosted_group
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2, internal_pb2
from quorumlog.raft import Configuration, ConfigurationRefused, NodeId, NotLeader, Term

MOVE_SECONDS: Final = 0.2
FIRST_LOOK_SECONDS: Final = 0.005
"""After a new target assignment. A group with little to copy needs a few round trips for a step, and others wait for
its place."""
REPORT_SECONDS: Final = 5.0
REPORTED_AT_ONCE_MAX: Final = 1024
"""Groups in one report."""
ACTIVE_PER_ROUND: Final = 250
"""Groups that are checked only for being active, on average. While a node is down, all of its groups are."""


class Reassigner(Service):
    """Moves the configurations of the groups led here towards the target assignment.

    Args:
        incarnation: of this node.
    """

    def __init__(self, context: BrokerContext, incarnation: bytes) -> None:
        self._incarnation = incarnation
        self._multi = context.multi
        self._catalogue = context.catalogue
        self._cluster = context.cluster
        self._clock = context.clock
        self._timers = context.timers
        self._full = context.health.full
        self._next_round = 0.0
        self._reporting = False
        self._inheriting: set[int] = set()
        self._inherited: dict[int, Term] = {}
        """The term in which `__cluster` has heard that a group is here. Once is enough: a former leader that is back
        and has not heard of the recovery would say the opposite as often."""
        self._asking: set[int] = set()
        self._caught_up: dict[int, Term] = {}
        """The term in which the catalogue was found to be the latest, though a group has seen a later target
        assignment."""
        self._at_rest: dict[int, tuple[Partition, Configuration, Term]] = {}
        """Groups with which there was nothing to do at the last check, and all that this was concluded from."""
        self._unchecked: set[int] = set()
        """For the next round. A group that is idle and at rest stays so until its target assignment changes."""
        self._generation = 0
        self._leaders = context.leaders
        self._leader_changes = 0
        self._were_active: set[int] = set()
        self._rounds_waited = 0

    def tick(self, now: float) -> None:
        """Look through the groups that may have changed, now and then."""
        self._were_active.update(self._multi.active)
        if now < self._next_round:
            return
        self._next_round = now + MOVE_SECONDS
        replicas = self._multi.replicas
        if self._generation != self._catalogue.generation:
            self._generation = self._catalogue.generation
            self._unchecked.update(replicas)
        self._rounds_waited += 1
        new_leaders, self._leader_changes = self._leader_changes != self._leaders.changes, self._leaders.changes
        if sweeps := new_leaders or self._rounds_waited * ACTIVE_PER_ROUND >= len(self._were_active):
            self._unchecked |= self._were_active
            self._were_active, self._rounds_waited = set(), 0
        led = [one for one in sorted({CLUSTER_GROUP_ID, *self._unchecked}) if one in replicas and replicas[one].leads]
        self._look(replicas[one] for one in led)
        if sweeps:
            self._at_rest = {one: self._at_rest[one] for one in led if one in self._at_rest}
        self._unchecked = {one for one in led if one not in self._at_rest}

    def on_metadata(self, change: CatalogueChange) -> None:
        """Take notice of groups whose target assignment has changed, or is reached."""
        self._unchecked.update(self._multi.replicas if change.recovered else (one.group_id for one in change.moved))
        self._follow([group.group_id for group in change.moved], FIRST_LOOK_SECONDS)

    def _follow(self, group_ids: Iterable[int], pause_seconds: float) -> None:
        """Look at those that are led here and on their way after ever longer pauses, until rounds come as often."""

        def look() -> None:
            self._look(replica for replica in map(self._multi.replicas.get, moving) if replica is not None)
            self._follow(moving, 1.5 * pause_seconds)

        if pause_seconds < MOVE_SECONDS and (moving := list(filter(self._leads_moving, group_ids))):
            self._timers.at(self._clock.now() + pause_seconds, look)

    def _leads_moving(self, group_id: int) -> bool:
        replica, found = self._multi.replicas.get(group_id), self._catalogue.partition_of(group_id)
        return replica is not None and replica.leads and found is not None and not found[1].settled

    def _look(self, replicas: Iterable[Replica]) -> None:
        settled: list[tuple[Replica, HostedGroup]] = []
        for replica in replicas:
            rested = self._at_rest.pop(replica.group_id, None)
            if not replica.ready_to_decide or replica.raft.transferring_to is not None:
                continue
            if replica.group_id == CLUSTER_GROUP_ID:
                voters, version = self._catalogue.voters, self._catalogue.voters_version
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
                # It has committed, which is all that is asked of the first target assignment. Its replicas may not be
                # had any more, where the group or `__cluster` was recovered before that, and only a later target
                # assignment can name new ones.
                settled.append((replica, group))
                continue
            # One that was recovered since it settled says so again: nodes that it has passed through wait for that.
            reported = group.settled and not recovered
            there = replica.voters == tuple(sorted(group.replicas)) and not replica.configuration.learners
            if reported and there:
                if not inherits:
                    self._at_rest[replica.group_id] = state
                continue
            if self._is_behind(replica, group):
                continue
            if without_room := ({*group.replicas} - {*replica.voters}) & {*self._full()}:
                # One that was recovered is short of replicas, and takes those that it can get.
                coming = group.replicas if recovered else replica.configuration.learners
                self._wait_for_room(replica, {*coming} - {*replica.voters} - without_room)
            elif self._move(replica, group.replicas, (), group.placement_version) and not reported:
                settled.append((replica, group))
            if recovered:
                self._promote_one(replica, group.replicas)
        if settled and not self._reporting:
            self._report(settled[:REPORTED_AT_ONCE_MAX])

    def _inherit(self, replica: Replica) -> None:
        """The group was recovered: tell `__cluster` that what it takes for lost, or for moved away, is here."""
        group_id, term = replica.group_id, replica.raft.term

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
        """Whether the group went towards a later target assignment than this node knows: an earlier leader knew more.
        Where a recovery of `__cluster` was itself lost there may be no such target assignment, so its leader is asked,
        once in a term.
        """
        group_id, term = replica.group_id, replica.raft.term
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
        """Let a group stay where it is, with these learners, while one of the nodes that it shall go to has a full
        disk. That one learns nothing: it has no room, and a partition with a replica on such a node takes no records.
        """
        now = replica.raft.configuration
        learners = {NodeId(learner) for learner in learning}
        if learners == set(now.learners) or now.joint or replica.raft.configuration_index > replica.raft.commit_index:
            return
        with contextlib.suppress(ConfigurationRefused, NotLeader):
            replica.raft.propose_configuration(sorted(now.voters), sorted(learners), now.version)
            self._multi.touch(replica)

    def _promote_one(self, replica: Replica, wanted: Collection[int]) -> None:
        """Let a learner vote without waiting for the others. A recovered group begins with one voter, and a node that
        stays down must not keep it acknowledging what a single disk has.
        """
        now = replica.raft.configuration
        for learner in sorted(set(now.learners).intersection(wanted)):
            rest = [other for other in now.learners if other != learner]
            with contextlib.suppress(ConfigurationRefused, NotLeader):
                replica.raft.propose_configuration([*now.voters, learner], rest, now.version)
                self._multi.touch(replica)
                return

    def _move(self, replica: Replica, voters: Collection[int], learners: Collection[int], version: int) -> bool:
        """Take the next step towards these voters and learners. Returns whether they are reached, and committed."""
        raft = replica.raft
        now = raft.configuration
        # It never falls, see `_is_behind`: by it nodes know that the group still lives with them.
        version = max(version, now.version)
        if now.joint or raft.configuration_index > raft.commit_index or not voters:
            return False
        wanted = {NodeId(voter) for voter in voters}
        learning = {NodeId(learner) for learner in learners}
        coming = wanted - set(now.voters)
        if coming or wanted != set(now.voters):
            # The target assignment is written down first, and everybody who is to vote learns; who votes now does so
            # until then.
            next_voters, next_learners = set(now.voters), (learning | coming) - set(now.voters)
            if next_learners == set(now.learners) and version == now.version:
                if not _most_have_answered(replica, wanted):
                    return False
                next_voters, next_learners = wanted, learning
        else:
            next_voters, next_learners = wanted, learning
        if (next_voters, next_learners) == (set(now.voters), set(now.learners)) and version <= now.version:
            return True
        try:
            raft.propose_configuration(sorted(next_voters), sorted(next_learners), version)
        except (ConfigurationRefused, NotLeader):
            return False  # a learner has not caught up yet, mostly
        self._multi.touch(replica)
        return False

    def _report(self, groups: list[tuple[Replica, HostedGroup]]) -> None:
        self._reporting = True
        report = internal_pb2.ReportPlacement()
        for replica, group in groups:
            report.groups.add(group_id=group.group_id, placement_version=group.placement_version, era=era_of(replica))

        def on_outcome(_: object) -> None:
            self._reporting = False

        self._cluster.submit(internal_pb2.ClusterCommand(report_placement=report), REPORT_SECONDS, on_outcome)


def _most_have_answered(leader: Replica, voters: Collection[NodeId]) -> bool:
    """Whether most of those who shall vote have acknowledged the configuration that names the target assignment. Those
    who fell silent just before are not missed yet, and the group would stop with its change to them, though a majority
    is there.
    """
    peers = (leader.raft.progress(voter) for voter in voters if voter != leader.node_id)
    silent = sum(progress is None or progress.match_index < leader.raft.configuration_index for progress in peers)
    return 2 * silent < len(voters)
