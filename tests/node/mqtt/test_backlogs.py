"""Backlogs as ranges, for sessions and for the filters that they share, under random histories.

A *backlog* says at which offsets of the log a session's messages are. The *keeper*, which is the log's leader, finds
them by matching records against filters, and stores them in *checkpoints*. See "Backlogs" in docs/contributors/mqtt.md.
"""

from random import Random

import pytest

from quorumlog.common.mqtt_matching import covers
from quorumlog.node.mqtt import pending_matches
from quorumlog.node.mqtt import state as sessions
from quorumlog.node.mqtt.backlog import OffsetRanges, SessionBacklog
from quorumlog.node.mqtt.pending_matches import PendingMatches, finished_matches
from quorumlog.node.mqtt.state import StoredSessions
from quorumlog.proto import mqtt_pb2 as mq

FILTERS = [b"a", b"b", b"c", b"+"]
TOPICS = [b"a", b"b", b"c", b"x/y"]  # the last matches no filter
CONNECTIONS = range(1, 5)  # each has a session of its own


def offsets_in(ranges):
    return [offset for one in map(range, ranges.starts, ranges.ends, strict=False) for offset in one]


@pytest.mark.parametrize("seed", range(10))
def test_ranges_are_a_set_that_only_grows_when_it_is_coarsened(seed):
    rng = Random(seed)
    ranges = OffsetRanges()
    model = set()
    for _ in range(30):
        added = sorted(rng.sample(range(1000), 8))
        ranges.update(OffsetRanges.of_single(added))
        model.update(added)
        assert offsets_in(ranges) == sorted(model)
        start, end = sorted(rng.sample(range(1000), 2))
        assert ranges.count(start, end) == sum(start <= one < end for one in model)
        assert offsets_in(ranges.tail(start)) == sorted(one for one in model if one >= start)
    newest = ranges.starts[-10:]
    ranges.coarsen(count_max=40, log_start=100)
    assert len(ranges) == 30  # three quarters of `count_max`
    assert model <= set(offsets_in(ranges))
    assert ranges.starts[-9:] == newest[1:]  # the newest ranges stay exact


class History:
    """A keeper's state and matcher, with the log that they follow."""

    def __init__(self, rng):
        self.rng = rng
        self.log = []  # the topic of the message at each offset
        self.state = StoredSessions()
        self.pending = PendingMatches()  # the matches since the last checkpoint
        self.position = 0  # the log is matched below this offset
        self.has_level_13 = False
        self.call(*(mq.Call(connection=one, claim={"key": b"\0%d" % one}) for one in CONNECTIONS))

    def apply(self, **fields):
        self.state.apply(mq.Step(size_bytes_max=1 << 30, fleets=self.has_level_13, **fields), len(self.log))

    def call(self, *calls):
        """Apply these requests of clients, as the next step from the only node that has any."""
        self.apply(hub=1, sequence=self.state.hubs[1].sequence + 1 if self.state.hubs else 1, calls=calls)

    def match(self):
        for offset in range(self.position, len(self.log)):
            for owners in self.state.index.of_filters(self.log[offset]):
                self.pending.add(owners.name, offset)
        self.position = len(self.log)

    def checkpoint(self):
        """Store the pending matches. The keeper may die half way: the next one starts from a snapshot, and lags."""
        trims = list(filter(None, finished_matches(self.state, self.position)))
        changes = trims + list(filter(None, self.pending.changes(self.state)))
        if not self.has_level_13:
            changes = list(self.as_level_12_stored(changes))
        if self.rng.random() < 0.6:
            self.apply(matches=changes, matched=self.position)
        else:
            self.apply(matches=changes[: self.rng.randint(0, len(changes))])
            self.state = StoredSessions(self.state.stored())
            self.state.prepare_some()
            self.position = self.state.matched
        self.pending = PendingMatches()

    def as_level_12_stored(self, changes):
        """The matches as an old log has them: for each session, and as single offsets."""
        for session in self.state.by_key.values():
            offsets = set()
            for one in changes:
                matched = offsets_in(OffsetRanges(one.offsets, one.ends))
                if one.key == session.key:
                    offsets.update(matched)
                elif one.filter in session.filters:
                    offsets.update(offset for offset in matched if offset >= session.filters[one.filter].since)
            if offsets:
                yield mq.Matches(key=session.key, offsets=sorted(offsets))

    def read_by(self, session):
        """The offsets that the session's client would read if it returned now."""
        backlog = self.pending.backlog_of(self.state, session)
        sent = session.stored(backlog)
        backlog = SessionBacklog.of(sent)
        read = set()
        offset = backlog.cursor
        while (offset := backlog.next_from(offset, self.position)) < len(self.log):
            read.add(offset)
            offset += 1
        return read


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_a_session_reads_all_that_it_is_owed_whenever_keepers_die_also_in_an_old_log(seed, monkeypatch):
    monkeypatch.setattr(pending_matches, "FILTER_BACKLOGS_MAX", 2)
    for module in sessions, pending_matches:
        monkeypatch.setattr(module, "RANGES_MAX", 8)
    rng = Random(seed)
    history = History(rng)
    cursors = dict.fromkeys(CONNECTIONS, 0)
    for turn in range(40):
        history.has_level_13 = turn >= seed  # the log of each seed leaves level 12 at another turn
        number = rng.randint(1, 4)
        change = mq.ChangeFilters(added=[{"name": rng.choice(FILTERS), "options": 1}], removed=rng.sample(FILTERS, 2))
        cursors[number] = rng.randint(cursors[number], len(history.log))
        history.call(mq.Call(connection=number, progress={"cursor": cursors[number]}))
        history.call(mq.Call(connection=rng.randint(1, 4), change_filters=change))
        history.log += rng.choices(TOPICS, weights=[1, 1, 1, 4], k=rng.randrange(10))
        history.match()
        if rng.random() < 0.6:
            history.checkpoint()
        for session in history.state.by_key.values():
            owed = {
                offset
                for one in session.filters.values()
                for offset in range(max(one.since, cursors[session.connection]), len(history.log))
                if covers(one.name, history.log[offset])
            }
            assert owed <= history.read_by(session)

    # Once all sessions have read everything, no offset stays stored.
    history.match()
    history.call(*(mq.Call(connection=one, progress={"cursor": len(history.log)}) for one in CONNECTIONS))
    history.apply(matches=list(filter(None, finished_matches(history.state, history.position))))
    assert history.state.stored().offsets == 0
