"""The positions of a group member whose offsets are committed by transactions."""

from collections.abc import Iterable, Mapping

from quorumlog.core.consumer import commits
from quorumlog.core.consumer.cursor import Cursor
from quorumlog.errors import Fenced
from quorumlog.records import Offset, TopicPartition


class TransactionalPositions:
    """Tracks the offsets that a transaction commits: those of all records delivered since the last commit or abort."""

    def __init__(self) -> None:
        self._removed: dict[TopicPartition, Cursor] = {}
        self._committed_while_lost: dict[tuple[bytes, int], Offset] = {}

    def on_removed(self, cursor: Cursor) -> None:
        """Remember a revoked or lost partition if it has delivered records that are not committed."""
        if _has_progress(cursor):
            self._removed[cursor.tp] = cursor

    def start_of(self, tp: TopicPartition, topic_id: bytes, assigned: Offset | None) -> Offset | None:
        """Return the position at which to start reading an assigned partition.

        A transaction of this member may have finished committing after the member lost the partition. `assigned` may
        not reflect that commit yet, so the higher of the two positions is used.
        """
        own = self._committed_while_lost.pop((topic_id, tp.partition), None)
        return own if own is not None and (assigned is None or assigned.offset < own.offset) else assigned

    def to_commit(self, cursors: Iterable[Cursor]) -> dict[Cursor, Offset]:
        """Return the positions to commit.

        Raises Fenced if a rebalance took away a partition with delivered but uncommitted records, because another
        member may get those records again.
        """
        if gone := [str(tp) for tp, cursor in self._removed.items() if not cursor.active and _has_progress(cursor)]:
            raise Fenced(f"a rebalance has taken {', '.join(gone)} from the consumer", code="PARTITION_NOT_OWNED")
        return {
            cursor: Offset(delivered.offset + 1, delivered.leader_epoch)
            for cursor in cursors
            if (delivered := cursor.reading.last_delivered) is not None and _has_progress(cursor)
        }

    def committed(self, positions: Mapping[Cursor, Offset], cursors: Iterable[Cursor]) -> None:
        """Update the cursors after a transaction has committed `positions`."""
        held = {(cursor.topic_id, cursor.tp.partition): cursor for cursor in cursors}
        for read, position in positions.items():
            key = read.topic_id, read.tp.partition
            if key not in held:
                self._committed_while_lost[key] = position
            for cursor in (read, held.get(key, read)):
                if cursor.committed <= position.offset or cursor is read:
                    commits.choose(cursor, position)
                    cursor.committed, cursor.committed_epoch = position
                    cursor.own_commits = {position.offset}

    def rewind(self, cursors: Iterable[Cursor]) -> None:
        """Move the cursors back after an abort, so that the records consumed in the transaction are delivered again."""
        self._removed.clear()
        for cursor in filter(_has_progress, cursors):
            reading, start = cursor.reading, _start(cursor)
            cursor.move(start, looked_up=reading.looked_up and start is reading.position)
            cursor.reading.sought = reading.sought


def _start(cursor: Cursor) -> Offset:
    """The position that an abort rewinds to: that of the last commit or seek."""
    reading = cursor.reading
    if reading.chosen is not None:
        return reading.chosen.position
    if cursor.told is not None and not reading.sought:
        return Offset(cursor.told.offset + 1, cursor.told.leader_epoch)
    return reading.position


def _has_progress(cursor: Cursor) -> bool:
    delivered = cursor.reading.last_delivered
    return delivered is not None and delivered.offset + 1 != _start(cursor).offset
