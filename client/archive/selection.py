"""Picks a range of records from a partition's history, by offset and by timestamp.

A `History` reads the partition's archived files as one log. Each file has a *footer* that describes it, and holds its
records in *row groups*, which are downloaded one by one.
"""

from collections.abc import Iterator
from typing import NamedTuple

from quorumlog.archive.chain import OFFSET_MAX
from quorumlog.archive.history import ALL_TIMES, Absence, History
from quorumlog.archive.rows import Rows
from quorumlog.core.consumer.chunk import select_times

ALL_OFFSETS = range(OFFSET_MAX)


class Selection(NamedTuple):
    """The records whose offset and whose timestamp both lie in these ranges."""

    offsets: range = ALL_OFFSETS
    times_ms: range = ALL_TIMES


class Lacking(NamedTuple):
    """Offsets that may have had selected records, and that the archive does not hold."""

    offsets: range
    is_gap: bool
    """Whether they lie within the archive. Otherwise they precede its oldest record."""


def select(history: History, wanted: Selection, end: int) -> Iterator[Rows | Lacking]:
    """Yield the selected records below the offset `end`, a row group at a time, and what is lacking among them.

    Timestamps need not rise with the offsets. So this reads the footer of every file after the first match, but only
    those row groups whose timestamps overlap the range.
    """
    end = min(end, wanted.offsets.stop)
    first = history.first_offset()
    if first is None:
        return
    # A start of 0 means "from the oldest record", so nothing is lacking before that.
    if 0 < wanted.offsets.start < min(first, end):
        yield Lacking(range(wanted.offsets.start, min(first, end)), is_gap=False)
    offset = max(first, wanted.offsets.start)
    has_start_time = wanted.times_ms.start > 0
    if has_start_time:
        match = history.search(wanted.times_ms.start, below=end)
        # If lost offsets directly precede the match, they may have held selected records: start there to report them.
        first_match = match.offset if match.gap_start is None else match.gap_start
        if first_match is None:
            return
        # If the oldest record already matches, the records that once preceded it may have matched too.
        may_lack_earlier_matches = first > 0 and first == first_match
        if may_lack_earlier_matches and wanted.offsets.start == 0:  # a later start was dealt with above
            yield Lacking(range(first), is_gap=False)
        offset = max(offset, first_match)
    last_file = None  # passing it to the next read saves a listing of the files
    while offset < end:
        result = history.read(offset, below=end, last_file=last_file, times_ms=wanted.times_ms)
        if isinstance(result, Absence):
            yield Lacking(range(offset, result.end), is_gap=True)
        else:
            last_file = result.file
            rows = _within(result.rows, wanted.times_ms)
            if rows.offsets:
                yield rows
        offset = result.end


def _within(rows: Rows, times_ms: range) -> Rows:
    timestamps_ms = rows.columns.timestamps_ms
    if not timestamps_ms or (min(timestamps_ms) in times_ms and max(timestamps_ms) in times_ms):
        return rows
    columns, kept = select_times(rows.columns, range(len(rows.offsets)), times_ms)
    return Rows([rows.offsets[at] for at in kept], [rows.leader_epochs[at] for at in kept], columns)
