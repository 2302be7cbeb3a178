"""The matches that the keeper has found since its last checkpoint. They are noted once for each distinct filter."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from quorumlog.node.mqtt.backlog import RANGES_MAX, OffsetRanges, SessionBacklog
from quorumlog.node.mqtt.packets import QOS
from quorumlog.node.mqtt.session import StoredSession
from quorumlog.node.mqtt.state import StoredSessions
from quorumlog.proto import mqtt_pb2 as mq

FILTER_BACKLOGS_MAX: Final = 2048
MANY_SESSIONS: Final = 32
"""A filter of several sessions gets a backlog of its own. With so many, it does even beyond FILTER_BACKLOGS_MAX."""
FILTER_BYTES: Final = 300
RANGE_BYTES: Final = 16
"""The memory for a filter that has matches, and for each of its ranges."""


class PendingMatches:
    """Invariant: what a session is owed below the matcher's position is in its own backlog, in the backlog of one of
    its filters, or here.
    """

    def __init__(self) -> None:
        self.size_bytes = 0
        """About the memory that it takes."""
        self._by_filter: dict[bytes, OffsetRanges] = {}

    def add(self, name: bytes, offset: int) -> None:
        """Note a record that a filter matches. Offsets must ascend."""
        ranges = self._by_filter.get(name)
        if ranges is None:
            ranges = self._by_filter[name] = OffsetRanges()
            self.size_bytes += FILTER_BYTES
        ranges.append(offset, offset + 1)
        self.size_bytes += RANGE_BYTES
        if len(ranges.starts) > RANGES_MAX:
            ranges.coarsen(RANGES_MAX, 0)

    def backlog_of(self, state: StoredSessions, session: StoredSession, *, as_ranges: bool) -> SessionBacklog:
        """All that a session is owed. Without `as_ranges` it has the form for feature levels below MQTT_FLEETS."""
        backlog = session.backlog.copy()
        owed = OffsetRanges()
        for name, subscription in session.filters.items():
            for ranges in state.filter_backlogs.get(name), self._by_filter.get(name):
                if ranges is not None and subscription.options & QOS:
                    owed.update(ranges.tail(max(backlog.cursor, subscription.since)))
        if as_ranges:
            backlog.add_ranges(owed, 2 * RANGES_MAX, 0)
        elif owed:
            matches = owed.as_offsets(session.key)
            backlog.add_offsets(matches.offsets[:], dense=matches.dense)
        return backlog

    def changes(self, state: StoredSessions, *, as_ranges: bool) -> Iterator[mq.Matches | None]:
        """What a checkpoint must store, with a None for each other piece of work, so that the caller can pause.

        The state may change between items.
        """
        by_session: dict[StoredSession, OffsetRanges] = {}
        free_backlogs = FILTER_BACKLOGS_MAX - len(state.filter_backlogs)
        for name, ranges in self._by_filter.items():
            owners: dict[StoredSession, int] = state.index.get(name) or {}
            is_stored = name in state.filter_backlogs
            if as_ranges and (is_stored or len(owners) >= (2 if free_backlogs > 0 else MANY_SESSIONS)):
                free_backlogs -= not is_stored
                yield mq.Matches(filter=name, offsets=ranges.starts, ends=ranges.ends)
                continue
            for session, since in list(owners.items()):
                owed = ranges.tail(max(since, session.backlog.cursor))
                if session in by_session:
                    by_session[session].update(owed)
                elif owed:
                    by_session[session] = owed
                yield None
        for session, owed in by_session.items():
            if state.by_key.get(session.key) is session:
                owed.coarsen(RANGES_MAX, 0)
                yield owed.as_ranges(session.key) if as_ranges else owed.as_offsets(session.key)


def finished_matches(state: StoredSessions, matched: int) -> Iterator[mq.Matches | None]:
    """For each filter's backlog that begins with offsets which no session needs, a change that drops those.

    A session that subscribes later is owed nothing below the offset `matched`.
    See `PendingMatches.changes` for the Nones.
    """
    for name, ranges in list(state.filter_backlogs.items()):
        cursor = matched
        for session, since in list((state.index.get(name) or {}).items()):
            cursor = min(cursor, max(since, session.backlog.cursor))
            yield None
        if ranges and ranges.starts[0] < cursor:
            yield mq.Matches(filter=name, cursor=cursor)
