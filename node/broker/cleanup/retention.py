"""Log retention: the leader decides what to delete and writes that into the log; every replica applies it.

For readers a partition begins at `log_start_offset`. Earlier entries are dropped once every live replica has them, so
that a lagging replica needs no snapshot. A dead replica is not waited for: it gets a snapshot when it returns. Nor is
one that has long made no progress, as behind a one-way link, because the other disks would fill up.

Retention settings may have changed while this node was cut off from the leader of `__cluster`. So no record is deleted
until the local metadata is confirmed as current.

The default age limit, and the trim of a queue's own topic, stop at the `Floor`. A retention that is set does not.

Age is measured by the clock, not by later entries, so that records also expire in an idle log. One wrong clock could
delete records for good (see `ClusterClock`). So a node with peers deletes nothing by age until it has heard from one.
"""

from functools import partial
from itertools import islice
from typing import Final, NamedTuple, override

from quorumlog.node.broker.cleanup.expiry import Aged, Expiry, ExpirySearch
from quorumlog.node.broker.cleanup.held_messages import Thresholds, handed_out_end, is_copied_for
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.replica_progress import ReplicaProgress
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.core.supervisor import Part
from quorumlog.node.broker.readers.deletions import DeletionReports
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.holds import Deletion, Holds
from quorumlog.node.broker.repair.snapshot_transfer import SnapshotTransfer
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.configs import TopicConfig, effective
from quorumlog.node.metadata.mirrors import in_effect
from quorumlog.node.replica.records import extent_of
from quorumlog.node.replica.replica import Replica
from quorumlog.node.replica.searches import Missed
from quorumlog.node.util.drops import Drop
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.raft import EntryKind

GROUPS_PER_TICK_MAX: Final = 128
"""Also how many searches may be under way. Each reads a few rows and entries in a thread."""

IDLE_MS: Final = 600_000
"""An idle log is checked again when its next entry expires, or after this long."""

HELD_IDLE_MS_MIN: Final = 60_000
"""While a reader holds an idle log, a check can only find that more is overdue."""

TRIM_PAUSE_CHECKS: Final = 1.5
"""After a trim by age, the next check trims only if that frees space. This halves the trims of a slow partition."""

QUEUE_TRIM_CHECKS: Final = 6
QUEUE_TRIM_SECONDS_MAX: Final = 30.0
QUEUE_TRIM_ERASE_SHARE: Final = 1 / 32
"""Unless it frees space, the trim of a queue's own topic waits for the least of these three. Settled messages must
still leave the disk within `erase_seconds`, and within a minute if they are most of it.
"""

LARGE_QUEUE_BYTES: Final = Thresholds().freed_bytes
"""A smaller log of a queue is not compacted."""

TRAILING_MARKERS_MAX: Final = 64
"""Transaction markers at the end of a log do not expire: an idle consumer's committed offset may point at them."""

PATIENCE_SECONDS: Final = 60.0
"""A lagging replica that makes no progress for this long counts as dead."""


class Held(NamedTuple):
    """A lagging replica that keeps a log from being trimmed."""

    group_id: int
    node_id: int
    match_index: int
    size_bytes: int


class _Rules(NamedTuple):
    """A partition's topic config and queues. A search counts only if this has not changed meanwhile."""

    config: TopicConfig
    queues: list[pb.Queue]
    restored_at_ms: int
    """See `Topic`."""

    @property
    def may_pass_readers(self) -> bool:
        """Whether the user has set a limit, which deletes unread records too."""
        config = self.config
        return config.retention_bytes is not None or (config.retention_ms is not None and not config.keeps_unread)

    @property
    def hold_cause(self) -> pb.HoldCause.ValueType | None:
        """What readers can hold back; None if nothing."""
        if any(queue.owns_topic for queue in self.queues):
            return pb.HELD_FROM_QUEUE
        return pb.HELD_FROM_AGE if self.config.keeps_unread else None


class Retention(Service):
    """Trims the groups that this node leads."""

    def __init__(
        self,
        context: BrokerContext,
        snapshots: SnapshotTransfer,
        floor: Floor,
        holds: Holds,
        deletions: DeletionReports,
    ) -> None:
        self._deletions = deletions
        self._floor = floor
        self._holds = holds
        self._asking: set[int] = set()  # Raft groups that wait for the positions of their readers
        self._snapshots = snapshots
        self._serving = context.leaders.serving
        self._services = context.services
        self._liveness = context.liveness
        self._catalogue = context.catalogue
        self._clock = context.clock
        self._drops = context.drops
        self._catch_up = context.cluster.catch_up
        self._check_seconds = context.config.retention_check_seconds
        self._next_check = 0.0
        self._round = 0
        queue_seconds = min(QUEUE_TRIM_SECONDS_MAX, QUEUE_TRIM_ERASE_SHARE * context.config.erase_seconds)
        self._queue_rounds = max(1, min(QUEUE_TRIM_CHECKS, int(queue_seconds / self._check_seconds)))
        self._unchecked: list[int] = []  # Raft groups still to check in this round
        self._expired: dict[int, None] = {}  # Raft groups that wait for the metadata to catch up, in order
        self._catching_up = False
        self._searching: set[Part] = set()
        self._supervisor = context.supervisor
        self._trimming: set[int] = set()
        self._standings: dict[int, dict[int, ReplicaProgress]] = {}  # by group and node
        self._multi = context.multi
        self._idle_until_ms: dict[int, int] = {}  # by group
        self._checked_at: dict[int, tuple[int, ...]] = {}  # by group, its `_position` at the last check
        self._aged: dict[int, Aged | None] = {}  # by group, from its last check
        self._paused_until: dict[int, float] = {}  # by group
        self._markers_end: dict[int, int] = {}
        """By group: an offset below which only transaction markers are left, which no consumer can miss."""
        self._were_active: set[int] = set()
        self._generation = 0
        self.held: dict[int, Held] = {}
        self.groups_per_tick_max = GROUPS_PER_TICK_MAX
        self.patience_seconds = PATIENCE_SECONDS

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """Forget the progress of its followers."""
        checks = self._idle_until_ms, self._checked_at, self._aged, self._paused_until, self._markers_end
        for known in (self.held, self._standings, *checks):
            known.pop(leader.replica.group_id, None)

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """Check idle logs again whose settings or queues have changed."""
        of_queues = (self._catalogue.topic_by_id(queue.topic_id) for queue in change.queues)
        for topic in (change.topic, *change.retained, *of_queues):
            for partition in topic.partitions if topic is not None else ():
                self._idle_until_ms.pop(partition.group_id, None)

    def check_soon(self, leader: LeaderTerm) -> None:
        """Check a partition with the next tick, and not only in the next round."""
        if leader.replica.group_id not in self._unchecked[: self.groups_per_tick_max]:
            self._unchecked.insert(0, leader.replica.group_id)

    @override
    def tick(self, now: float) -> None:
        """Check the led Raft groups periodically."""
        self._were_active.update(self._multi.active)
        if not self._unchecked and now >= self._next_check:
            self._next_check = now + self._check_seconds
            self._round += 1
            idle = self._idle_until_ms
            for group_id in idle.keys() & self._were_active & self._serving.keys():
                if self._checked_at[group_id] != _position(self._serving[group_id].replica):
                    del idle[group_id]
            self._were_active.clear()
            if self._generation != self._catalogue.generation:
                self._generation = self._catalogue.generation
                idle.clear()
            now_ms = self._clock.earlier_wall_ms()
            self._unchecked = sorted(one for one in self._serving if idle.get(one, now_ms) <= now_ms)
        groups = self._unchecked[: max(0, self.groups_per_tick_max - len(self._searching))]
        del self._unchecked[: len(groups)]
        for group_id in groups:
            self._check(group_id, up_to_date=False)
        if self._expired and not self._catching_up:
            self._trim_expired(list(islice(self._expired, self.groups_per_tick_max)))

    def _trim_expired(self, groups: list[int]) -> None:
        def on_caught_up(up_to_date: bool) -> None:
            self._catching_up = False
            for group_id in groups:
                del self._expired[group_id]
                if up_to_date:
                    self._check(group_id, up_to_date=True)

        self._catching_up = True
        self._catch_up(on_caught_up)

    def _check(self, group_id: int, *, up_to_date: bool) -> None:
        """Trim a group that is led here. Unless the catalogue is `up_to_date`, expired records wait for it."""
        leader = self._serving.get(group_id)
        if leader is None or not leader.active or group_id in self._trimming or group_id in self._asking:
            return

        def drop() -> None:
            self._searching.discard(part)
            self._trimming.discard(group_id)
            self._asking.discard(group_id)
            self._idle_until_ms.pop(group_id, None)

        part = self._supervisor.part("retention", leader.replica, drop, partial(self._expired.setdefault, group_id))
        part.run(self._check_log, part, leader, up_to_date)

    def _check_log(self, part: Part, leader: LeaderTerm, up_to_date: bool) -> None:
        replica = leader.replica
        group_id = leader.replica.group_id
        self._idle_until_ms.pop(group_id, None)
        if replica.partition is None:
            # This log only serves to build the state, so all that a snapshot covers may be dropped.
            wanted = replica.snapshots.newest_index
            (slowest, match_index) = self._slowest(replica)
            if self._droppable_snapshot(replica, min(match_index, wanted)):
                self._trim(leader, 0, min(match_index, wanted))
            self._note_held(replica, slowest, match_index, wanted)
            return
        only_for_space = not up_to_date and self._awaits_its_round(replica)
        may_wait = only_for_space and group_id not in self.held and leader in self._holds.examined
        if may_wait and not self._droppable_snapshot(replica, replica.applied):
            return
        if (rules := self._rules_of(replica)) is None:
            return
        if group_id not in self._checked_at and replica.log_start_offset and rules.may_pass_readers:
            self._deletions.report(replica, replica.log_start_offset)  # the last leader may not have lived to do so
        if replica.readable_end <= replica.log_start_offset:
            self._markers_end[group_id] = replica.last_stable_offset
        position = _position(replica)
        began_ms = self._clock.earlier_wall_ms()
        self._holds.review(leader)
        search = self._search_of(replica, rules)._replace(floor=self._floor_of(leader, rules, up_to_date))
        written = group_id in self._multi.active and self._checked_at.get(group_id) != position
        awaits_clock = rules.config.retention_ms is not None and self._oldest_ms(rules) is None
        idle = not (written or replica.log.has_damage or awaits_clock)

        def on_found(expiry: Expiry | Missed) -> None:
            self._searching.discard(part)
            if isinstance(expiry, Missed) or not leader.active or group_id in self._trimming:
                return
            if self._rules_of(replica) == rules:
                self._idle_until_ms.pop(group_id, None)
                is_held = not awaits_clock and self._note_hold(leader, rules, expiry)
                done = self._trim_to(leader, rules, expiry, up_to_date, only_for_space)
                if not (leader in self._holds.examined or up_to_date or awaits_clock or group_id in self._asking):
                    self._ask_for_floor(leader)
                if done and idle and position == _position(replica) and (is_held or expiry.start == expiry.wanted):
                    idle_ms = max(_idle_ms(search, expiry), HELD_IDLE_MS_MIN if is_held else 0)
                    if search.oldest_ms == 0 and rules.restored_at_ms and rules.config.retention_ms is not None:
                        idle_ms = min(idle_ms, rules.restored_at_ms + rules.config.retention_ms - began_ms)
                    self._idle_until_ms[group_id] = began_ms + idle_ms
                self._checked_at[group_id] = position
                self._aged[group_id] = expiry.aged

        self._searching.add(part)
        self._multi.searches.submit(replica, search.run, on_found)

    def _floor_of(self, leader: LeaderTerm, rules: _Rules, up_to_date: bool) -> int | None:
        """The floor for a search. Only one that is `up_to_date` leads to a trim, so the others may guess."""
        if rules.hold_cause is None:
            return None
        if up_to_date:
            return self._floor.permitted(leader)
        hold = self._holds.by_leader.get(leader)
        return hold.overdue[0].offsets.start if hold is not None and hold.deletion.cause == rules.hold_cause else None

    def _note_hold(self, leader: LeaderTerm, rules: _Rules, expiry: Expiry) -> bool:
        """Returns whether a reader holds all that has expired. `Holds` then tells when that ends."""

        def check_again() -> None:
            self._idle_until_ms.pop(leader.replica.group_id, None)

        replica = leader.replica
        end = expiry.wanted
        ignores = None
        if rules.hold_cause == pb.HELD_FROM_QUEUE and replica.log.size_bytes >= LARGE_QUEUE_BYTES:
            # A reader also holds the settled messages behind an unsettled one, which compaction would free.
            end = max(end, handed_out_end(replica, rules.queues))
            ignores = partial(is_copied_for, rules.queues)
        may_be_held = rules.hold_cause is not None and end > replica.log_start_offset
        is_first = leader not in self._holds.examined
        if not may_be_held or self._floor.is_complete(leader):
            self._holds.examined.add(leader)
        if rules.hold_cause is None or not may_be_held or (expiry.start == end and not is_first):
            self._holds.end(leader, pb.HELD_FROM_AGE, pb.HELD_FROM_QUEUE)
            return False
        hold = self._holds.note(leader, Deletion(rules.hold_cause, end, check_again, ignores))
        return hold is not None and hold.overdue[0].offsets.start <= expiry.start

    def _ask_for_floor(self, leader: LeaderTerm) -> None:
        group_id = leader.replica.group_id

        def on_answered() -> None:
            self._asking.discard(group_id)
            self._expired[group_id] = None

        if group_id not in self._expired:  # another question would keep the last answer from being used
            self._asking.add(group_id)
            self._floor.ask(leader, on_answered)

    def _awaits_its_round(self, replica: Replica) -> bool:
        """Queues take turns: a trim costs as much as a job, and no worker waits for it."""
        if (self._round + replica.group_id) % self._queue_rounds == 0:
            return False
        return any(queue.owns_topic for queue in self._catalogue.queues_of(replica.descriptor.topic_id))

    def _rules_of(self, replica: Replica) -> _Rules | None:
        """None while nothing may be trimmed."""
        assert replica.partition is not None
        group = self._catalogue.group(replica.group_id)
        topic = self._catalogue.topic(group.topic) if group is not None else None
        if topic is None or topic.restoring:
            return None
        queues = list(self._catalogue.queues_of(topic.topic_id))
        if any(queue.queue_id not in replica.partition.queues.by_id for queue in queues):
            return None  # a new queue does not hold the log back yet
        return _Rules(effective(in_effect(topic.configs, topic.mirror)), queues, topic.restored_at_ms)

    def _search_of(self, replica: Replica, rules: _Rules) -> ExpirySearch:
        partition = replica.partition
        group_id = replica.group_id
        config = rules.config
        queues = rules.queues
        assert partition is not None
        markers_only = replica.high_watermark - replica.readable_end <= TRAILING_MARKERS_MAX
        kept = replica.readable_end if markers_only else replica.last_stable_offset
        start_min = partition.log_start_offset
        start_max = max(kept, replica.log_start_offset)
        if any(queue.owns_topic for queue in queues):
            start_min = max(start_min, partition.offset_limit(replica.high_watermark))
            start_max = start_min
        elif queues or partition.mqtt is not None:
            start_max = partition.offset_limit(start_max)
        extent = extent_of(replica)
        oldest_ms = self._oldest_ms(rules)
        aged = self._aged.get(group_id)
        if start_min >= start_max and queues:
            oldest_ms = None  # the queues alone decide
        return ExpirySearch(extent, config.retention_bytes, oldest_ms, start_min, start_max, bool(queues), aged)

    def _trim_to(
        self, leader: LeaderTerm, rules: _Rules, expiry: Expiry, up_to_date: bool, only_for_space: bool
    ) -> bool:
        """Trim as far as followers and holds allow now. Returns whether there is nothing to do or to wait for."""
        replica = leader.replica
        assert replica.partition is not None
        start = max(expiry.start, replica.partition.log_start_offset)
        needs_floor = rules.hold_cause is not None and start > max(expiry.ordered, replica.log_start_offset)
        if needs_floor and up_to_date and self._floor.permitted(leader) < start:
            return False  # a reader has come during the search
        slowest, match_index = self._slowest(replica)
        # Unlike timers, segments cannot be released, and rows about jobs are released on a schedule of their own.
        wanted = replica.partition.jobs.clamp(replica.partition.compaction.clamp(expiry.upto))
        upto = self._services.limit_trim(replica, wanted)
        self._note_held(replica, slowest, match_index, upto)
        droppable = replica.partition.index_limit(min(match_index, upto))
        cut = replica.snapshots.last_at_or_below(min(match_index, upto)) or 0
        if cut > droppable and cut >= replica.log.first_index() and not self._droppable_snapshot(replica, droppable):
            self.release_log_through(leader, cut)
        expired = start > replica.partition.log_start_offset
        frees_space = self._droppable_snapshot(replica, droppable)
        now = self._clock.now()
        by_age = expired and expiry.aged is not None and start in (expiry.aged.next_offset, expiry.aged.segments_start)
        if by_age and not frees_space and now < self._paused_until.get(replica.group_id, now):
            return False
        if expired and only_for_space and not frees_space:
            return False
        if needs_floor and not up_to_date:
            self._ask_for_floor(leader)
        elif expired and not up_to_date:
            self._expired[replica.group_id] = None
        elif expired or frees_space:
            self._paused_until[replica.group_id] = now + TRIM_PAUSE_CHECKS * self._check_seconds
            is_ordered = rules.hold_cause is None or expiry.ordered > replica.log_start_offset
            if is_ordered and start > max(replica.log_start_offset, self._markers_end.get(replica.group_id, 0)):
                self._deletions.report(replica, start)
            self._trim(leader, start, droppable)
        else:
            return upto == wanted and cut <= droppable and replica.group_id not in self._standings
        return False

    def cut_limit(self, replica: Replica) -> int:
        """The last index that a partition's replica may drop without a trim, as far as others need its log."""
        assert replica.partition is not None
        restored = replica.partition.restored  # a follower's may be behind the catalogue
        if self._rules_of(replica) is None or (restored is not None and not restored.HasField("end_offset")):
            return 0
        if replica.group_id in self._serving:
            return self._services.limit_trim(replica, self._slowest(replica)[1])
        return 0 if replica.raft.is_leader else replica.raft.stable_index

    def release_log_through(self, leader: LeaderTerm, cut: int) -> None:
        """Have the timers up to an index copied forward, if that pays."""

        def on_measured(size_bytes: int | Missed) -> None:
            if leader.active and not isinstance(size_bytes, Missed):
                self._services.call_for(self._services.release_log, leader, cut, size_bytes)

        part = self._supervisor.part("retention", leader.replica)
        part.run(self._multi.searches.submit, leader.replica, lambda log: log.size_through(cut), on_measured)

    def _oldest_ms(self, rules: _Rules) -> int | None:
        """Records that were appended before this time have expired. A restored one is as old as its restore."""
        retention_ms = rules.config.retention_ms
        if retention_ms is None or not (self._clock.corroborated or len(self._catalogue.nodes) == 1):
            return None
        oldest_ms = self._clock.earlier_wall_ms() - retention_ms
        return oldest_ms if oldest_ms > rules.restored_at_ms else 0

    def _droppable_snapshot(self, replica: Replica, upto: int) -> bool:
        """Whether there is a snapshot at which a prefix could be cut now."""
        return any(replica.log.first_index() <= snapshot <= upto for snapshot in replica.snapshots.indexes)

    def _trim(self, leader: LeaderTerm, start: int, upto: int) -> None:
        control = internal_pb2.ControlRecord(
            log_start=internal_pb2.LogStart(log_start_offset=start, upto_index=max(upto, 0))
        )
        replica = leader.replica
        before = replica.log_start_offset if start else 0

        def on_result(_: object) -> None:
            self._trimming.discard(replica.group_id)
            settled = any(queue.owns_topic for queue in self._catalogue.queues_of(replica.descriptor.topic_id))
            if start > before and leader.active and not settled:
                self._drops[Drop.RETENTION] += min(start, replica.log_start_offset) - before

        self._trimming.add(replica.group_id)
        leader.commit(EntryKind.CONTROL, control.SerializeToString(), on_result)

    def _note_held(self, replica: Replica, slowest: int, match_index: int, wanted: int) -> None:
        self.held.pop(replica.group_id, None)
        # Where there is no snapshot to cut at, as in a log that has never had a record, nothing would go anyway.
        since = max(match_index + 1, replica.log.first_index())
        if slowest and any(since <= snapshot <= wanted for snapshot in replica.snapshots.indexes):
            self.held[replica.group_id] = Held(replica.group_id, slowest, match_index, replica.log.size_bytes)

    def _slowest(self, replica: Replica) -> tuple[int, int]:
        """The node id and match index of the slowest live replica that can catch up from the log, now or after the
        snapshot that it is receiving; (0, last index) if there is none.
        """
        now = self._clock.now()
        last = int(replica.raft.stable_index)
        slowest = (0, last)
        before = self._standings.pop(replica.group_id, {})
        for member in replica.members:
            progress = replica.raft.progress(member)
            if progress is None or not self._liveness.is_alive(member):
                continue
            held: int | None = progress.match_index
            if progress.needs_snapshot:
                held = self._snapshots.under_way(replica.group_id, member)  # it needs the entries after it
            elif replica.log.is_damaged(progress.next_index):
                held = None  # its next entry cannot be sent; after a trim it gets a snapshot
            if held is None or held >= last:
                continue
            position, _ = self._snapshots.progress(replica.group_id, member) or (0, 0)
            standing = ReplicaProgress(held, position, now).after(before.get(member))
            self._standings.setdefault(replica.group_id, {})[member] = standing
            if held < slowest[1] and now < standing.since + self.patience_seconds:
                slowest = (member, held)
        return slowest


def _idle_ms(search: ExpirySearch, expiry: Expiry) -> int:
    """For how long an unwritten log needs no check."""
    next_ms = None if expiry.aged is None or expiry.start >= search.start_max else expiry.aged.next_ms
    return IDLE_MS if next_ms is None or search.oldest_ms is None else min(IDLE_MS, next_ms - search.oldest_ms)


def _position(replica: Replica) -> tuple[int, ...]:
    """A value that changes with the log. Quiescence cannot show that: no group quiesces while one of its nodes is
    down.
    """
    log = replica.log
    return log.first_index(), replica.raft.stable_index, replica.applied, replica.snapshots.newest_index, log.has_damage
