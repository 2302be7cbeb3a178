"""Reads a partition's archived records as one log, across its files and the chains of its topic's earlier lives.

A chain is a sequence of files in which each begins where the one before it ends. A topic that is restored, promoted or
created again is a new *life* of its name with a new chain, which may take its lower offsets from an older chain.
An *accepted gap* is a range of offsets that were lost before they were archived, as an operator has confirmed.

A file holds its records in *row groups*, which are downloaded one by one, and a *footer* describes it. Its
`name_offset`, the offset in its name, is where the file before it ends, or 0 for the first file of a chain.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from quorumlog.archive.chain import OFFSET_MAX, Chain
from quorumlog.archive.footer import NO_TIMESTAMP, RowGroup
from quorumlog.archive.links import Stage
from quorumlog.archive.names import parse_file_name
from quorumlog.archive.reading import ArchiveFile
from quorumlog.archive.rows import Rows
from quorumlog.archive.store import Store
from quorumlog.errors import ArchiveDamaged

NO_EPOCH = 0
"""A leader epoch that nodes compare with nothing. Records of an earlier life get it, as theirs are of another log."""
ALL_TIMES = range(2**63)
"""Every timestamp, in milliseconds since 1970."""


class Stretch(NamedTuple):
    """The result of one read: all wanted records from the offset that was asked for up to `end`. There may be none."""

    rows: Rows
    end: int
    leader_epoch: int
    """The leader epoch of the offset before `end`, or NO_EPOCH."""
    size_bytes: int
    """About how much memory the rows take."""
    file: ArchiveFile
    """Give it to the next read, which then needs no listing."""


class Absence(NamedTuple):
    """The archive lacks the offsets from the one that was asked for up to `end`, and not because of damage."""

    end: int
    is_gap: bool
    """Whether they were lost. Otherwise they have expired, or were gone before archiving began."""


class TimeMatch(NamedTuple):
    """The result of a search by time."""

    offset: int | None = None
    """The offset of the first record that has this timestamp or a later one; None without any."""
    gap_start: int | None = None
    """Where an accepted gap begins that directly precedes `offset`, or the end of the search if that is None.

    The lost records may have included the one that was searched for.
    """


class Beginning(NamedTuple):
    """Where a partition's history begins."""

    offset: int
    file: ArchiveFile
    """Give it to a read at that offset, which then needs no listing."""


class Span(NamedTuple):
    """The offsets from `start` up to `end`, which are read from `chain`."""

    chain: Chain
    start: int
    end: int


class History:
    """One partition in an archive. `stages` are its chains, newest first, each with the offset where it takes over.

    The offsets below `deleted_below` count as expired, although files may have them.
    Methods block. They raise ArchiveDamaged for a damaged or missing file, and what the store raises.
    """

    def __init__(self, store: Store, stages: Iterable[Stage], partition: int, deleted_below: int = 0) -> None:
        self._store = store
        self._deleted_below = deleted_below
        self.spans: list[Span] = []
        """Oldest first. No span is empty, and each ends where the next one starts."""
        end = OFFSET_MAX
        for stage in stages:
            if (start := max(stage.start, deleted_below)) < end:
                self.spans.insert(0, Span(Chain(store, stage.chain, partition), start, end))
                end = start

    def first_offset(self) -> int | None:
        """Return the offset from which on nothing has expired; None if the partition has no file."""
        beginning = self.beginning()
        return None if beginning is None else beginning.offset

    def beginning(self) -> Beginning | None:
        """Return `first_offset` with its file."""
        first = None
        for span in reversed(self.spans):
            oldest = span.chain.oldest()
            if oldest is not None:
                first = Beginning(min(max(oldest.footer.start, span.start), span.end), oldest)
                has_expired_files = oldest.footer.name_offset > 0
                if has_expired_files:
                    break  # An older chain still has its newest file, but what followed that has expired.
            elif span.end < OFFSET_MAX:  # only the newest chain may have no file yet
                raise self.ends_early(span.end)
        return first

    def end_offset(self) -> int:
        """Return the offset after the last one that is archived."""
        span = self.spans[-1]
        newest = span.chain.newest()
        return span.start if newest is None else newest.footer.end

    def check_files(self, offsets: range) -> None:
        """Raise ArchiveDamaged unless these offsets are in files with intact footers, or were until those expired."""
        if offsets and offsets.start < self.spans[0].start:
            last = min(offsets.stop, self.spans[0].start) - 1
            raise ArchiveDamaged(f"offsets {offsets.start} to {last} are in no file of {self._store.location}")
        for span in self.spans:
            needed = range(max(span.start, offsets.start), min(span.end, offsets.stop))
            if not needed:
                continue
            file = span.chain.locate_near_last(needed.start)
            while file is not None:
                footer = file.footer
                # The offsets between a file's name and its start were gone when it was written. A restore or a
                # promotion can bring them back.
                unstored = range(max(footer.name_offset, needed.start), min(footer.start, needed.stop))
                if unstored:
                    path = span.chain.path(footer.name_offset)
                    raise ArchiveDamaged(
                        f"offsets {unstored.start} to {unstored.stop - 1} are in no file before "
                        f"{self._store.location}/{path}"
                    )
                if footer.end >= needed.stop:
                    break
                file = span.chain.follow(footer.end)
            if file is None:
                newest = span.chain.newest()
                raise span.chain.missing(0 if newest is None else newest.footer.end)

    def search(self, timestamp_ms: int, below: int) -> TimeMatch:
        """Find a time among the offsets under `below`."""
        # Search only what has not expired. A single chain does so by itself, which saves asking for the first offset.
        first = 0 if len(self.spans) == 1 else (self.first_offset() or 0)
        match = TimeMatch()
        for span in self.spans:
            offsets = range(max(span.start, first), min(span.end, below))
            if offsets:
                match = _search(span.chain, timestamp_ms, offsets, match.gap_start)
                if match.offset is not None:
                    break
        if match.gap_start is not None:
            return match._replace(gap_start=max(match.gap_start, self._deleted_below))
        return match

    def max_timestamp_ms(self, below: int) -> int:
        """Return the largest timestamp of the chains, up to the files that hold the offsets under `below`."""
        spans = (span for span in self.spans if span.start < below)
        files = (span.chain.locate(min(span.end, below) - 1) for span in spans)
        return max((file.footer.chain_max_timestamp_ms for file in files if file is not None), default=NO_TIMESTAMP)

    def read(
        self, offset: int, below: int, last_file: ArchiveFile | None = None, times_ms: range = ALL_TIMES
    ) -> Stretch | Absence:
        """Read one row group from `offset` on, but not beyond `below`. The archive must reach as far as `below`.

        A row group that has no timestamp within `times_ms` is passed over without being downloaded.
        """
        span = next(span for span in self.spans if offset < span.end)
        if offset < span.start:
            return Absence(min(span.start, below), is_gap=False)
        limit = min(below, span.end)
        while True:
            file = _file_at(span.chain, offset, last_file)
            if file is None:
                raise self.ends_early(limit)
            footer = file.footer
            if footer.start > offset:
                # Offsets are also lost if a chain's first file starts later than where it should take over.
                takes_over_late = footer.name_offset == 0 and span.start > self._deleted_below
                return Absence(min(footer.start, limit), is_gap=offset in footer.gap or takes_over_late)
            stretch = _read_stretch(file, offset, limit, times_ms)
            if stretch is None:  # the file was deleted just now
                last_file = None
            elif span is self.spans[-1]:
                return stretch
            else:  # an older chain, whose epochs the present log must not be compared with
                rows = stretch.rows._replace(leader_epochs=[NO_EPOCH] * len(stretch.rows.offsets))
                return stretch._replace(rows=rows, leader_epoch=NO_EPOCH)

    def ends_early(self, needed_end: int) -> ArchiveDamaged:
        """Return the error for a chain that should reach up to `needed_end`, and does not."""
        span = next(span for span in self.spans if needed_end <= span.end)
        newest = span.chain.newest()
        end = 0 if newest is None else newest.footer.end
        return ArchiveDamaged(
            f"{self._store.location}/{span.chain.path(end)} is missing: offsets {max(end, span.start)} to "
            f"{needed_end - 1} are neither in the archive nor in the cluster",
            hint="put the file back from a copy; if it was never written, see quorumlog archive status",
        )


def _file_at(chain: Chain, offset: int, last_file: ArchiveFile | None) -> ArchiveFile | None:
    """Return the first file that ends after `offset`, if any. A reader that goes straight on needs no listing."""
    if last_file is not None and last_file.footer.chain == chain.id.name:
        if last_file.footer.start <= offset < last_file.footer.end:
            return last_file
        if offset == last_file.footer.end:
            return chain.open(offset) or chain.locate(offset)
    return chain.locate(offset)


def _read_stretch(file: ArchiveFile, offset: int, limit: int, times_ms: range) -> Stretch | None:
    """Read the row group that holds `offset`, up to `limit` at most. None if the file has been deleted."""
    footer = file.footer
    groups = footer.row_groups
    number = bisect_right(groups, offset, key=lambda group: group.end)
    group = groups[number] if number < len(groups) else None  # None if no record follows `offset` in this file
    # The last row group reaches to the file's end: transaction markers and aborted records may follow its records.
    has_later_group = number + 1 < len(groups)
    end = min(limit, groups[number].end if has_later_group else footer.end)
    # The epoch before `end` is known at the file's end, and where a record directly precedes `end`.
    end_epoch = NO_EPOCH
    if end == footer.end and footer.leader_epoch is not None:
        end_epoch = footer.leader_epoch
    if group is None or not _overlaps(group, times_ms):
        return Stretch(Rows.empty(), end, end_epoch, size_bytes=0, file=file)
    all_rows = file.read_row_group(number)
    if all_rows is None:
        return None
    rows = all_rows.between(offset, end)
    if rows.offsets and rows.offsets[-1] + 1 == end:
        end_epoch = rows.leader_epochs[-1]
    size_bytes = group.size_bytes * len(rows.offsets) // len(all_rows.offsets)
    return Stretch(rows, end, end_epoch, size_bytes, file)


def _overlaps(group: RowGroup, times_ms: range) -> bool:
    return group.max_timestamp_ms >= times_ms.start and group.min_timestamp_ms < times_ms.stop


def _search(chain: Chain, timestamp_ms: int, offsets: range, gap_start: int | None) -> TimeMatch:
    """Find a time among `offsets`. Takes one listing, and bisects the footers.

    `gap_start` is where a gap begins that no record of an older chain has followed.
    """
    oldest_name_offset, names = chain.names_below(offsets.stop)  # `names` may include stray files
    open_file = cache(chain.open)

    def readable_from(index: int) -> ArchiveFile | None:
        """The first readable file from `names[index]` on. The scan below reports a damaged one if it matters."""
        for later in range(index, len(names)):
            name_offset = parse_file_name(names[later])
            if name_offset is not None:
                with suppress(ArchiveDamaged):
                    if (file := open_file(name_offset)) is not None:
                        return file
        return None

    def reaches_time(index: int) -> bool:
        """Whether the chain has had a record at or after the time, up to and including this file."""
        file = readable_from(index)
        return file is None or (file.footer.chain_max_timestamp_ms >= timestamp_ms and file.footer.end > offsets.start)

    # Skip the files in which all records are earlier than the time, or before `offsets`.
    earlier_count = bisect_left(range(len(names)), True, key=reaches_time)
    name_offset = oldest_name_offset
    for index in reversed(range(earlier_count)):  # back over files without records, as the scan must see their gaps
        file = readable_from(index)
        if file is not None and _has_record_below(file, offsets.stop):
            name_offset = file.footer.end
            gap_start = None
            break
    # Scan on from there. Usually the first file has the answer, but not if the record that had set its
    # `chain_max_timestamp_ms` (the largest timestamp of the chain so far) has expired.
    while name_offset < offsets.stop:
        file = open_file(name_offset) or chain.follow(name_offset)  # `follow` passes over expired files
        if file is None:
            break
        footer = file.footer
        is_after_oldest = footer.name_offset > oldest_name_offset  # a gap before the oldest record counts as expired
        if footer.gap and is_after_oldest and gap_start is None:
            gap_start = footer.gap.start
        match = _search_file(file, timestamp_ms, offsets, gap_start)
        if match.offset is not None:
            return match
        if gap_start is not None and _has_record_below(file, offsets.stop):
            gap_start = None
        name_offset = footer.end
    return TimeMatch(offset=None, gap_start=gap_start)


def _has_record_below(file: ArchiveFile, offset: int) -> bool:
    groups = file.footer.row_groups
    if not groups or groups[0].end <= offset:
        return bool(groups)
    rows = file.read_row_group(0)
    return rows is not None and rows.offsets[0] < offset


def _search_file(file: ArchiveFile, timestamp_ms: int, offsets: range, gap_start: int | None) -> TimeMatch:
    """Find a time in one file. `gap_start` is where a gap directly before its first record begins, if there is one."""
    for number, group in enumerate(file.footer.row_groups):
        if group.max_timestamp_ms >= timestamp_ms and group.end > offsets.start:
            rows = file.read_row_group(number) or Rows.empty()  # it may have expired just now
            for offset, record_ms in zip(rows.offsets, rows.columns.timestamps_ms, strict=True):
                if record_ms >= timestamp_ms and offset in offsets:
                    is_first_record = number == 0 and offset == rows.offsets[0]
                    return TimeMatch(offset, gap_start if is_first_record else None)
    return TimeMatch()
