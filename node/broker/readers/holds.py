"""Tracks the partitions in which a reader *holds* records that would otherwise be deleted. Those are *overdue*."""

from collections.abc import Callable, Container
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.reader import Reader
from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.replica.records import Extent, dirty_bytes, extent_of
from quorumlog.node.replica.searches import Missed
from quorumlog.node.storage.log.entry import decode_header
from quorumlog.node.storage.log.reads import unpack_segment
from quorumlog.node.storage.log.view import LogView
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import LogIndex

LAG_MS_MAX: Final = 15 * 60_000
LAG_BYTES_MAX: Final = 64 << 20
"""A queue's own topic has overdue records as soon as a running group lags at all. Up to here that is normal."""


class Deletion(NamedTuple):
    """What a deleting path would do if there were no readers."""

    cause: pb.HoldCause.ValueType
    before_offset: int
    resume: Callable[[], None] | None = None
    """Called when the lowest reader has moved on, or is gone."""
    ignores: Callable[[Reader], bool] | None = None
    """Selects readers that this path need not wait for."""

    def waits_for(self, reader: Reader) -> bool:
        """Whether the reader needs some of the records."""
        return reader.offset < self.before_offset and not (self.ignores is not None and self.ignores(reader))


class Overdue(NamedTuple):
    """The overdue records that one reader needs."""

    reader: Reader
    offsets: range
    size_bytes: int = 0
    oldest_ms: int = 0
    """When the first of them was appended. This and the size are 0 until they are measured."""

    @property
    def records(self) -> int:
        """At most how many of the records it needs."""
        unread_max = self.reader.unread_max
        return len(self.offsets) if unread_max is None else min(len(self.offsets), unread_max)

    def is_lasting(self, now_ms: int) -> bool:
        """Whether this is measured, and more than the lag of a reader at work."""
        if not self.oldest_ms:
            return False
        is_far_behind = now_ms - self.oldest_ms >= LAG_MS_MAX or self.size_bytes >= LAG_BYTES_MAX
        return is_far_behind or not self.reader.is_connected


@dataclass(slots=True)
class Hold:
    """One held partition."""

    leader: LeaderTerm
    deletion: Deletion
    overdue: list[Overdue]
    """For the lowest reader of each standing, and if that needs only some records, also for the lowest that needs all.
    Lowest first, and never empty.
    """
    measured: list[range] | None = None
    """The offsets for which the sizes in `overdue` were last measured."""
    measured_passes: int = 0
    """How often the partition had been compacted by then."""
    is_measuring: bool = False
    is_asking: bool = False
    is_too_much_to_copy: bool | None = None
    """Whether the readers that need only some records need so many that they hold those in between too. None until
    that is judged, and if there are no such readers.
    """
    most_owed: Reader | None = None
    """The firm one among those readers that needs most records."""

    def blamed(self, overdue: Overdue) -> Overdue:
        """With the reader to name for it. Ending the lowest frees little if it needs only a few records."""
        is_shared = overdue.reader.needs_only_some and overdue.reader.standing is Standing.FIRM
        if is_shared and self.is_too_much_to_copy and self.most_owed is not None:
            return overdue._replace(reader=self.most_owed)
        return overdue

    def of(self, standing: Standing) -> Overdue | None:
        """What the reader of this standing holds that holds most."""
        alike = [one for one in self.overdue if one.reader.standing is standing]
        return max(alike, key=lambda one: one.size_bytes, default=None)

    def firm_bytes(self, now_ms: int) -> int:
        """How many bytes are held firmly, unless that is only the lag of a reader at work."""
        overdue = self.of(Standing.FIRM)
        if overdue is None or not overdue.is_lasting(now_ms):
            return 0
        if self.is_too_much_to_copy:
            return overdue.size_bytes
        return 0 if overdue.reader.is_unexamined else overdue.size_bytes * overdue.records // len(overdue.offsets)

    def size_for(self, standings: Container[Standing]) -> int:
        """How many bytes only the readers of these standings hold."""
        theirs = [one.size_bytes for one in self.overdue if one.reader.standing in standings]
        others = [one for one in self.overdue if one.reader.standing not in standings]
        staying = [one.size_bytes for one in others if not one.reader.needs_only_some]
        return max(0, max(theirs, default=0) - max(staying, default=0))


class Holds(Service):
    """Measures the holds in the partitions that this node leads, and notices when their readers move.

    While no group and no log changes, that takes neither a message nor a read.
    """

    def __init__(self, context: BrokerContext, floor: Floor) -> None:
        self.by_leader: dict[LeaderTerm, Hold] = {}
        self.examined: set[LeaderTerm] = set()
        """The terms in which retention has once learned whether a reader is in its way."""
        self._floor = floor
        self._searches = context.multi.searches
        self._supervisor = context.supervisor
        self._check_seconds = context.config.retention_check_seconds
        self._next_check = 0.0
        self._version: object = None
        """`Floor.version` at the last check after which all holds had current answers."""

    def note(self, leader: LeaderTerm, deletion: Deletion) -> Hold | None:
        """Record what a path would delete. Returns the hold, if a known reader is in its way."""
        hold = self.by_leader.get(leader)
        overdue = self._find_overdue(leader, deletion)
        if not overdue:
            if hold is not None and hold.deletion.cause == deletion.cause:
                del self.by_leader[leader]
            return None
        if hold is None:
            hold = Hold(leader, deletion, overdue)
            self.by_leader[leader] = hold
            self._version = None
        hold.deletion = deletion
        # Until the next measurement, the last one is the best guess.
        before = {(one.reader.kind, one.reader.name): one for one in hold.overdue}
        hold.overdue = [
            before.get((one.reader.kind, one.reader.name), one)._replace(reader=one.reader, offsets=one.offsets)
            for one in overdue
        ]
        self._measure(hold)
        return hold

    def end(self, leader: LeaderTerm, *causes: pb.HoldCause.ValueType) -> None:
        """Record that these paths would delete nothing."""
        if leader in self.by_leader and self.by_leader[leader].deletion.cause in causes:
            del self.by_leader[leader]

    def is_counted(self, leader: LeaderTerm) -> bool:
        """Whether this term knows how much is held, if anything is."""
        hold = self.by_leader.get(leader)
        if hold is None:
            return leader in self.examined
        if any(one.reader.is_unexamined for one in hold.overdue):
            return False
        is_judged = hold.is_too_much_to_copy is not None or not any(one.reader.needs_only_some for one in hold.overdue)
        return leader in self.examined and hold.measured is not None and is_judged

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """See `Service`."""
        self.by_leader.pop(leader, None)
        self.examined.discard(leader)

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """New configs may mean that the topic has left its archiver. If not, that asks again."""
        topic_id = None if change.topic is None else change.topic.topic_id
        for leader in [one for one in self.by_leader if one.replica.descriptor.topic_id == topic_id]:
            self.end(leader, pb.HELD_FROM_ARCHIVER)

    def review(self, leader: LeaderTerm) -> None:
        """Look at a partition's readers again, and tell the deleting path if it can go on."""
        if (hold := self.by_leader.get(leader)) is None:
            return
        start = hold.overdue[0].offsets.start
        self.note(leader, hold.deletion)
        has_moved = leader not in self.by_leader or hold.overdue[0].offsets.start > start
        if has_moved and hold.deletion.resume is not None:
            hold.deletion.resume()

    @override
    def tick(self, now: float) -> None:
        """Ask for the groups' positions again, if any group has changed."""
        if now < self._next_check or not self.by_leader:
            return
        self._next_check = now + self._check_seconds
        if (version := self._floor.version()) == self._version:
            return
        stale = [hold for hold in self.by_leader.values() if not self._floor.is_current(hold.leader, version)]
        self._version = None if stale else version
        for hold in stale:
            if not hold.is_asking:
                hold.is_asking = True
                self._floor.ask(hold.leader, partial(self._on_answered, hold))

    def _on_answered(self, hold: Hold) -> None:
        hold.is_asking = False
        if self._floor.is_complete(hold.leader):
            self.review(hold.leader)

    def _find_overdue(self, leader: LeaderTerm, deletion: Deletion) -> list[Overdue]:
        start = leader.replica.log_start_offset
        if deletion.before_offset <= start or not leader.active:
            return []
        lowest: dict[Standing, Overdue] = {}
        found: list[Overdue] = []
        for reader in filter(deletion.waits_for, self._floor.known(leader)):
            lower = lowest.get(reader.standing)
            if lower is not None and (reader.needs_only_some or not lower.reader.needs_only_some):
                continue
            overdue = Overdue(reader, range(max(start, reader.offset), deletion.before_offset))
            if lower is not None:  # from here on, ending the lower one would free nothing
                found[found.index(lower)] = lower._replace(offsets=range(lower.offsets.start, overdue.offsets.start))
            lowest[reader.standing] = overdue
            found.append(overdue)
        return [one for one in found if one.offsets]

    def _measure(self, hold: Hold) -> None:
        ranges = list(dict.fromkeys(one.offsets for one in hold.overdue))
        is_complete = all(one.oldest_ms for one in hold.overdue)
        replica = hold.leader.replica
        assert replica.partition is not None
        passes = replica.partition.compaction.passes
        if hold.is_measuring or (ranges == hold.measured and passes == hold.measured_passes and is_complete):
            return
        extent = extent_of(replica)

        def search(log: LogView) -> dict[int, _Size]:
            return {offsets.start: _size_of(log, extent, offsets) for offsets in ranges}

        def stop() -> None:
            hold.is_measuring = False

        def on_found(sizes: dict[int, _Size] | Missed) -> None:
            stop()
            if isinstance(sizes, Missed):
                return
            hold.measured = ranges
            hold.measured_passes = passes
            for position, one in enumerate(hold.overdue):
                if (size := sizes.get(one.offsets.start)) is not None:
                    hold.overdue[position] = one._replace(size_bytes=size.size_bytes, oldest_ms=size.oldest_ms)

        hold.is_measuring = True
        part = self._supervisor.part("the measurement of unread records", replica, stop)
        part.run(self._searches.submit, replica, search, on_found)


class _Size(NamedTuple):
    size_bytes: int
    oldest_ms: int


def _size_of(log: LogView, extent: Extent, offsets: range) -> _Size:
    """For a thread. Compacted segments count as a whole. Raises EntryDamaged."""
    compaction = extent.compaction
    size_bytes = dirty_bytes(log, extent._replace(dirty_offset=max(extent.dirty_offset, offsets.start)), offsets.stop)
    segments = list(compaction.segments_from(offsets.start))
    for segment in segments:
        size_bytes += segment.size_bytes
        if segment.end_offset >= offsets.stop:
            break
    if segments:  # a segment's own time is that of its newest record
        first = LogIndex(segments[0].index)
        headers = (header for header, _ in unpack_segment(log.entries(first, first, 0)[0]))
        times_ms = (header.append_time_ms for header in headers if header.next_offset > offsets.start)
        return _Size(size_bytes, next(times_ms, segments[0].append_time_ms))
    index = log.locate(offsets.start) or log.last_index()
    return _Size(size_bytes, decode_header(log.entries(index, index, 0)[0].data).append_time_ms)
