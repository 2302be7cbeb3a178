"""Tracks the bytes stored by each team (a name prefix or virtual host with limits).

Leaders measure their partitions in periodic rounds, and report to all other nodes. Sizes are kept by partition, so a
leader change neither loses nor doubles one. Nothing is persisted: a restarted node knows all sizes after one round.
Each node also reports what its transient queues have spilled to disk, and what a team's readers hold of others' topics.
Without a limit on stored bytes, nothing is measured or sent.
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from math import inf
from typing import Final, NamedTuple, override

from quorumlog.node.broker.core.leader import Leaders
from quorumlog.node.broker.core.peers.liveness import Liveness
from quorumlog.node.broker.core.peers.mailbox import Mailbox
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.core.supervisor import Supervisor
from quorumlog.node.errors import EntryDamaged
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST
from quorumlog.node.metadata.catalogue import Catalogue, CatalogueChange
from quorumlog.node.metadata.quotas import Team
from quorumlog.node.metadata.teams import declared_as, teams_of
from quorumlog.node.replica.records import Unneeded, extent_of, find_unneeded, kept_bytes
from quorumlog.node.replica.replica import Replica
from quorumlog.node.replica.searches import LogSearches, Missed
from quorumlog.node.storage.log.view import LogView
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.peer_pb2 import Forwarded, HeldBytes
from quorumlog.proto.quotas import STORED_BYTES
from quorumlog.raft.types import LogIndex

ROUND_SECONDS: Final = 1.0
GROUPS_PER_TICK_MAX: Final = 128
OVERDRAFT_FACTOR: Final = 2
"""A team at its limit may still make writes that lead to freeing space, such as tombstones and moves between queues.
If the team stores N bytes at the first such write, these writes too are refused once it stores OVERDRAFT_FACTOR * N.
Otherwise a dead-letter cycle could multiply messages without end.
"""


class HeldPartition(NamedTuple):
    """The overdue records of one partition, and the reader with a firm hold that is furthest behind."""

    group_id: int
    reader: str
    size_bytes: int
    are_settled: bool
    """Whether they are in a queue's own topic."""


class StoredBytes(Service):
    """Enforces the limits on stored bytes. A write counts at once on the node that takes it. The other nodes count it
    after that node's next tick.
    """

    def __init__(
        self,
        node_id: int,
        catalogue: Catalogue,
        leaders: Leaders,
        liveness: Liveness,
        mailbox: Mailbox,
        searches: LogSearches,
        supervisor: Supervisor,
    ) -> None:
        self.totals: Counter[Team] = Counter()
        self.limited: frozenset[Team] = frozenset()
        self._node_id = node_id
        self._catalogue = catalogue
        self._serving = leaders.serving
        self._liveness = liveness
        self._mailbox = mailbox
        self._searches = searches
        self._supervisor = supervisor
        self._measuring: set[int] = set()
        self._sizes: dict[int, tuple[int, list[Team]]] = {}
        self._measured_at: dict[int, tuple[int, int]] = {}
        """Each log's (applied index, last index) when last measured, so that an idle log is not read again."""
        self._spilled: dict[int, tuple[int, list[Team]]] = {}
        """By the id of a transient queue, until it is deleted."""
        self._spilled_totals: Counter[Team] = Counter()
        self.held_by_readers: Callable[[], Iterable[HeldPartition]] = tuple
        """Of the partitions that are led here."""
        self._held: dict[int, Counter[Team]] = {}
        """By the id of the node that has reported it."""
        self._ceilings: dict[Team, int] = {}
        self._unreported: list[int] = []
        self._written: dict[int, None] = {}
        self._round: list[int] = []
        self._next_round = 0.0
        self._security_version = 0
        mailbox.receive_forwarded(self._on_report, "stored_bytes", "spilled_bytes")
        mailbox.receive_forwarded(lambda sender, report: self._set_held(sender, report.held_bytes), "held_bytes")

    def refusal(self, group_id: int, *, frees_space: bool = False) -> pb.Error | None:
        """Return an error for a write to a partition that this node leads, if one of its teams is at its limit."""
        quotas = self._catalogue.quotas
        teams = self._teams_of(group_id)
        if teams and group_id not in self._sizes and group_id in self._serving:
            self._measure_now(self._serving[group_id].replica)
        for team in teams:
            if (total := self.totals[team]) < quotas.team_limit(team, STORED_BYTES):
                self._ceilings.pop(team, None)
            elif not frees_space or total >= self._ceilings.setdefault(team, OVERDRAFT_FACTOR * total):
                return quotas.team_refusal(team, STORED_BYTES, total)
        return None

    def is_at_limit(self, group_id: int) -> bool:
        """Whether one of a partition's teams has reached its limit."""
        limit_of = self._catalogue.quotas.team_limit
        return any(self.totals[team] >= limit_of(team, STORED_BYTES) for team in self._teams_of(group_id))

    def add(self, group_id: int, size_bytes: int) -> None:
        """Add an accepted write to the partition's size. The next measurement replaces this estimate."""
        if group_id in self._sizes:
            self._set(group_id, self._sizes[group_id][0] + size_bytes)
            self._written[group_id] = None

    def room_to_spill(self, queue_id: int) -> float:
        """How much more a transient queue may put on disk. Half of each team's room is kept for durable writes."""
        quotas = self._catalogue.quotas
        teams = self._teams_of_transient(queue_id)
        rooms = (quotas.team_limit(one, STORED_BYTES) - self.totals[one] - self._spilled_totals[one] for one in teams)
        return min(rooms, default=inf) / 2

    def set_spilled(self, queue_id: int, size_bytes: int) -> None:
        """Count what a transient queue has on disk."""
        before, teams = self._spilled.pop(queue_id, (0, []))
        changes = Counter(dict.fromkeys(teams, -before))
        if queue_id in self._catalogue.amqp.transient:
            self._spilled[queue_id] = size_bytes, (teams := self._teams_of_transient(queue_id))
            changes.update(dict.fromkeys(teams, size_bytes))
        self.totals.update(changes)
        self._spilled_totals.update(changes)

    def _teams_of_transient(self, queue_id: int) -> list[Team]:
        if not self.limited or (queue := self._catalogue.amqp.transient.get(queue_id)) is None:
            return []
        return [one for one in teams_of(self._catalogue, queue.name, queue.vhost, queue.maker) if one in self.limited]

    def _recount_spilled(self) -> dict[int, int]:
        """Follow deleted queues and changed limits. Returns the sizes that this node reports."""
        for queue_id, (size_bytes, _) in list(self._spilled.items()):
            self.set_spilled(queue_id, size_bytes)
        queues = self._catalogue.amqp.transient
        spilled = self._spilled.items()
        return {one: size for one, (size, teams) in spilled if teams and queues[one].node_id == self._node_id}

    def _report_held(self) -> None:
        """Count what readers hold here, and tell the other nodes. A node that is gone leads nothing."""
        report = HeldBytes()
        for group_id, reader, size_bytes, are_settled in self.held_by_readers() if self.limited else ():
            # A partition's own size includes overdue records, but no settled messages.
            counted = [] if are_settled else self._teams_of(group_id)
            for team in self._catalogue.quotas.teams_of(reader, DEFAULT_VHOST):
                if team.scope == "prefix" and team in self.limited and team not in counted:
                    report.by_prefix[team.name] += size_bytes
        self._set_held(self._node_id, report)
        for node_id in self._held.keys() - {self._node_id}:
            if not self._liveness.is_alive(node_id):
                self._set_held(node_id, HeldBytes())
        for node_id in self._catalogue.nodes:
            if node_id != self._node_id and self._liveness.is_alive(node_id):
                self._mailbox.forward(node_id, Forwarded(held_bytes=report))

    def _set_held(self, node_id: int, report: HeldBytes) -> None:
        self.totals.subtract(self._held.pop(node_id, {}))
        if report.by_prefix:
            self._held[node_id] = Counter({Team("prefix", name): size for name, size in report.by_prefix.items()})
            self.totals.update(self._held[node_id])

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """Update the teams' totals after limits or ACLs have changed, or topics were deleted."""
        changed = [group.group_id for group in change.removed if group.group_id in self._sizes]
        if (limited := self._catalogue.quotas.byte_limited) is not self.limited:
            self.limited = limited
            self._next_round = 0.0
            changed = list(self._sizes)
            self._ceilings.clear()
        # ACLs decide which teams a server-named AMQP queue counts towards.
        if (version := self._catalogue.security.version) != self._security_version:
            self._security_version = version
            changed += [one for one, (_, teams) in self._sizes.items() if teams != self._teams_of(one)]
        for group_id in dict.fromkeys(changed):
            self._set(group_id, self._sizes[group_id][0])

    @override
    def tick(self, now: float) -> None:
        """Measure and report the recently written partitions, and the next partitions of the periodic round."""
        # Limits that were loaded from a snapshot at startup have not been reported through `on_metadata`.
        if self._catalogue.quotas.byte_limited is not self.limited:
            self.on_metadata(CatalogueChange())
        if not (self.limited or self._spilled):
            return
        report = Forwarded()
        if not self._round and now >= self._next_round:
            self._round = sorted(self._serving) if self.limited else []
            self._next_round = now + ROUND_SECONDS
            report.spilled_bytes.update(self._recount_spilled())
            self._report_held()
        for group_id in [*islice(self._written, GROUPS_PER_TICK_MAX), *self._round[:GROUPS_PER_TICK_MAX]]:
            self._written.pop(group_id, None)
            if group_id in self._serving and self._teams_of(group_id):
                self._measure(self._serving[group_id].replica)
                self._unreported.append(group_id)
        for group_id in self._unreported:
            if group_id in self._serving and group_id in self._sizes:
                report.stored_bytes[group_id] = self._sizes[group_id][0]
        self._unreported.clear()
        del self._round[:GROUPS_PER_TICK_MAX]
        for node_id in self._catalogue.nodes if report.stored_bytes or report.spilled_bytes else ():
            if node_id != self._node_id and self._liveness.is_alive(node_id):
                self._mailbox.forward(node_id, report)

    def _on_report(self, _: int, report: Forwarded) -> None:
        for queue_id, size_bytes in report.spilled_bytes.items():
            self.set_spilled(queue_id, size_bytes)
        for group_id, size_bytes in report.stored_bytes.items():
            if group_id not in self._serving:
                self._set(group_id, size_bytes)

    def _teams_of(self, group_id: int) -> list[Team]:
        catalogue = self._catalogue
        if not self.limited or (found := catalogue.partition_of(group_id)) is None or found[0].internal:
            return []
        teams = teams_of(catalogue, *declared_as(catalogue, found[0].name))
        return [team for team in teams if team in self.limited]

    def _set(self, group_id: int, size_bytes: int) -> None:
        self._measured_at.pop(group_id, None)
        before, teams = self._sizes.pop(group_id, (0, []))
        for team in teams:
            self.totals[team] -= before
        if teams := self._teams_of(group_id):
            self._sizes[group_id] = size_bytes, teams
        for team in teams:
            self.totals[team] += size_bytes

    def _measure(self, replica: Replica) -> None:
        group_id = replica.group_id
        position = (replica.applied, replica.raft.last_index)

        def on_found(unneeded: Unneeded | Missed) -> None:
            self._measuring.remove(group_id)
            if replica.leads and unneeded not in (Missed.CUT, Missed.CLOSED):
                self._set(group_id, _size_of(replica, unneeded))
                self._measured_at[group_id] = position
                self._unreported.append(group_id)

        if self._measured_at.get(group_id) != position and group_id not in self._measuring:
            self._measuring.add(group_id)
            part = self._supervisor.part("the size measurement", replica, partial(self._measuring.discard, group_id))
            part.run(lambda: self._searches.submit(replica, self._search_of(replica), on_found))

    def _measure_now(self, replica: Replica) -> None:
        """Measure a partition synchronously, because a write has arrived before its first measurement."""
        try:
            self._set(replica.group_id, _size_of(replica, self._search_of(replica)(replica.log)))
        except EntryDamaged as damage:
            replica.note_damage(damage.index)
            self._set(replica.group_id, _size_of(replica, Missed.DAMAGED))

    def _search_of(self, replica: Replica) -> Callable[[LogView], Unneeded]:
        assert replica.partition is not None
        start = replica.log_start_offset
        queues = self._catalogue.queues_of(replica.descriptor.topic_id)
        if any(queue.owns_topic and queue.queue_id in replica.partition.queues.by_id for queue in queues):
            start = replica.partition.offset_limit(replica.high_watermark)  # retention is about to trim to here
        return partial(find_unneeded, extent_of(replica), start)


def _size_of(replica: Replica, unneeded: Unneeded | Missed) -> int:
    stored_bytes = replica.log.size_bytes if isinstance(unneeded, Missed) else kept_bytes(replica, unneeded)
    return stored_bytes + _proposed_bytes(replica)


def _proposed_bytes(replica: Replica) -> int:
    """The size of the entries that Raft has not handed to the log yet."""
    if (first := LogIndex(replica.log.last_index() + 1)) > replica.raft.last_index:
        return 0
    return sum(len(entry.data) for entry in replica.raft.entries(first, sys.maxsize) or ())
