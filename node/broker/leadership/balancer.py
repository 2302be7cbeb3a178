"""Leader balancing: returns leadership to preferred leaders. Moves it away from a node that has stale metadata, reaches
fewer replicas than another node, or has high event-loop lag, a slow disk, or no key index yet.
"""

from contextlib import suppress
from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.leadership.key_indexes import KeyIndexes
from quorumlog.node.broker.leadership.slowness import Slowness
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.replica.replica import Replica
from quorumlog.raft import NodeId, NotLeader

BALANCE_SECONDS: Final = 5.0
OFFER_AGAIN_SECONDS: Final = 120.0
"""The wait before a failed transfer to the same node is retried. Each attempt may depose the current leader, even if
the target then fails to take over, as with a slow disk.
"""

UNANSWERED_SECONDS: Final = 30.0
"""If a new replica has stored no entry for this long, try another leader, even if connectivity looks fine."""

TRANSFERS_PER_ROUND: Final = 8
LED_PER_TRANSFER: Final = 32
"""Limits the transfers per round, because each pauses a Raft group's writes. The limit is the number of groups led here
divided by this value, but at least TRANSFERS_PER_ROUND.
"""

SLOW_DISK_SPEEDUP: Final = 16
"""So many times more transfers leave a slow disk, where writes wait anyway."""


class LeaderBalancer(Service):
    """Transfers the leadership of Raft groups that this node leads. It looks for better leaders once per round, every
    BALANCE_SECONDS.
    """

    def __init__(self, context: BrokerContext, key_indexes: KeyIndexes) -> None:
        self._key_indexes = key_indexes
        self._node_id = context.node_id
        self._multi = context.multi
        self._catalogue = context.catalogue
        self._liveness = context.liveness
        self._slowness = Slowness(context)
        self._leaders = context.leaders
        self._next_round = 0.0
        self._version_due = 0
        """The highest metadata version of any node in the previous round. A node still below this version may be cut
        off from the leader of the metadata log (`__cluster`). Such a node should not lead: it would miss reassignments
        of its partitions, and new topics for its consumer groups.
        """
        self._given_back: dict[tuple[int, int], float] = {}
        """When leadership was offered, by Raft group and target node. Removed once the target is seen to lead."""
        self._unreached: dict[int, frozenset[int]] = {}
        """For each node, including this one: the nodes that it could not reach in this round."""
        self._unreached_before: dict[int, frozenset[int]] = {}
        self._unanswered_since: dict[int, float] = {}
        """For each Raft group that is moving off this node: when a new replica was first seen to be still empty."""
        self._gate = context.gate

    @override
    def tick(self, now: float) -> None:
        """Transfer leadership to better nodes whose replicas are alive, intact and caught up."""
        if self._gate.stopping:
            return
        for (group_id, node_id), at in list(self._given_back.items()):
            here = self._multi.replicas.get(group_id)
            if here is None or here.raft.leader_id == node_id or now >= at + OFFER_AGAIN_SECONDS:
                del self._given_back[group_id, node_id]
        for group_id in sorted(self._key_indexes.unfit_to_lead):
            self._yield_to_indexed(group_id, now)
        if now < self._next_round:
            return
        first = self._next_round == 0.0
        self._next_round = now + BALANCE_SECONDS
        versions = self._liveness.catalogue_versions()
        informed = {node_id for node_id, version in versions.items() if version >= self._version_due}
        behind = self._catalogue.catalogue_version < self._version_due
        self._version_due = max([self._catalogue.catalogue_version, *versions.values()])
        self._look_who_reaches_whom()
        self._slowness.begin_round()
        if first:
            return
        moved = 0.0
        before, self._unanswered_since = self._unanswered_since, {}
        led = self._leaders.replicas()
        keeps_its_own = not behind and self._is_second_to_none()
        for replica in led:
            if keeps_its_own and self._is_preferred(replica):
                continue
            if not replica.ready_to_decide or replica.raft.transferring_to is not None:
                continue
            since = now
            if self._fills_in_vain(replica):
                since = before.get(replica.group_id, now)
                self._unanswered_since[replica.group_id] = since
            candidates = self._candidates(replica, anyone=behind or now - since >= UNANSWERED_SECONDS)
            indexed = (one for one in candidates if not self._key_indexes.would_stall(replica, one))
            fit = (one for one in indexed if one in informed and self._may_lead(replica, one))
            successor = next((one for one in fit if (replica.group_id, one) not in self._given_back), None)
            if successor is not None:
                self._given_back[replica.group_id, successor] = now
                self._transfer(replica, successor)
                moved += 1 / SLOW_DISK_SPEEDUP if self._slowness.has_faster_disk(successor) else 1
                if moved >= max(TRANSFERS_PER_ROUND, len(led) // LED_PER_TRANSFER):
                    return

    def _yield_to_indexed(self, group_id: int, now: float) -> None:
        replica = self._multi.replicas.get(group_id)
        if replica is None or not replica.ready_to_decide or replica.raft.transferring_to is not None:
            return
        for one in replica.voters:
            fit = one != self._node_id and self._liveness.is_alive(one) and self._may_lead(replica, one)
            if fit and self._key_indexes.is_ready(replica, one) and (group_id, one) not in self._given_back:
                self._given_back[group_id, one] = now
                self._transfer(replica, one)
                return

    def _is_second_to_none(self) -> bool:
        """True unless some peer is much faster than this node, or reaches a node that this one cannot."""
        missed = self._unreached[self._node_id]
        others = self._unreached.keys() - {self._node_id}
        return all(
            missed <= self._unreached[one] and not self._slowness.should_lead(one, preferred=False) for one in others
        )

    def _is_preferred(self, replica: Replica) -> bool:
        found = self._catalogue.partition_of(replica.group_id)
        return found is not None and found[1].placed[0].node_id == self._node_id

    def _fills_in_vain(self, replica: Replica) -> bool:
        """Whether the Raft group is moving off this node, and one of its new replicas has stored no entry yet."""
        group = self._catalogue.group(replica.group_id)
        if group is None or self._node_id in group.replicas:
            return False
        new = (replica.raft.progress(NodeId(one)) for one in group.replicas if one not in replica.voters)
        return any(progress is not None and not progress.match_index for progress in new)

    def _look_who_reaches_whom(self) -> None:
        others = self._catalogue.nodes.keys() - {self._node_id}
        own = self._liveness.out_of_touch(others)
        self._unreached_before = self._unreached
        self._unreached = {one: self._liveness.peers[one].out_of_touch for one in others - own} | {self._node_id: own}

    def _candidates(self, replica: Replica, *, anyone: bool) -> list[int]:
        """The nodes that would be better leaders than this one, best first."""
        now = self._unreached
        before = self._unreached_before
        if replica.group_id == CLUSTER_GROUP_ID:
            members = {*self._catalogue.nodes}
            voters = self._catalogue.voters
            preferred = None
        elif (group := self._catalogue.group(replica.group_id)) is not None:
            members = {*group.replicas}
            voters = group.replicas
            preferred = group.replicas[0]
        else:
            return []
        missed = members & now[self._node_id]
        # Nodes notice a peer's failure or return at different times, so two rounds must agree.
        missed_long = missed.intersection(before.get(self._node_id, ()))

        def is_better(one: int) -> bool:
            due = self._slowness.should_lead(one, preferred=one == preferred)
            if anyone or (due and len(members & now[one]) <= len(missed)):
                return True
            return one in before and len(members & (now[one] | before[one])) < len(missed_long)

        in_touch = (one for one in voters if one != self._node_id and one in now)
        better = filter(is_better, in_touch)
        return sorted(better, key=lambda one: (len(members & now[one]), self._slowness.rank(one)))

    def _may_lead(self, replica: Replica, node_id: int) -> bool:
        progress = replica.raft.progress(NodeId(node_id))
        return (
            progress is not None
            and node_id in replica.voters  # a new replica starts as a learner
            and progress.counting  # a replica in repair cannot campaign; writes would pause in vain
            and not self._liveness.is_stopping(node_id)
            and node_id not in self._liveness.full_disks()  # a node with a full disk may exit soon
            and progress.match_index >= replica.raft.commit_index
        )

    def _transfer(self, replica: Replica, node_id: int) -> None:
        with suppress(NotLeader):
            self._leaders.transfer(replica, node_id)
