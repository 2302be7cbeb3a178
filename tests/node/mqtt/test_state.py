"""The replicated state of sessions, under random steps.

A *step* is one log entry for that state. It comes from a *hub*, which serves one node's clients and sends their
*calls*, or from the *keeper*, which is the log's leader. A session's key is its user, a zero byte and its client id.
`fleets` means feature level 13. See docs/contributors/mqtt.md, and proto/mqtt.proto for the fields.
"""

from random import Random

import pytest

from quorumlog.node.mqtt import backlog as backlogs
from quorumlog.node.mqtt import session, table, usage
from quorumlog.node.mqtt.backlog import SessionBacklog
from quorumlog.node.mqtt.session import Filter, StoredSession
from quorumlog.node.mqtt.state import StoredSessions
from quorumlog.proto import mqtt_pb2 as mq

KEYS = [user + b"\0%d" % number for user in (b"", b"ann") for number in range(3)]
NAMES = [b"a", b"a/+", b"#", b"$share/g/a"]


def random_call(rng, end):
    """`end` is the log's end offset."""
    progress = mq.Progress(cursor=rng.randint(0, end), done=[end], sending={3: 2, 1: 0}, released=[rng.randint(1, 3)])
    will = rng.choice([None, mq.Will(record=b"will", delay_seconds=rng.choice((0, 2)))])
    claim = mq.Claim(key=rng.choice(KEYS), clean=rng.random() < 0.2, force=rng.random() < 0.5, will=will)
    claim.expiry_seconds = rng.choice((0, 3, session.NEVER, session.DEFAULT_EXPIRY_SECONDS))
    claim.user_deleted_ms = end // 400  # half way through a run, the users are deleted and created again
    added = [mq.Filter(name=name, options=rng.randrange(3), walk=rng.randrange(3)) for name in rng.choices(NAMES, k=2)]
    kinds = {
        "claim": claim,
        "change_filters": mq.ChangeFilters(added=added, removed=[rng.choice(NAMES)]),
        "progress": progress,
        "release": mq.Release(drop_will=rng.random() < 0.5, progress=progress),
    }
    connection = rng.randint(1, 3)
    kind = rng.choice(list(kinds))
    return mq.Call(connection=connection, **{kind: kinds[kind]})


def random_step(rng, state, now_ms, end):
    step = mq.Step(now_ms=now_ms, size_bytes_max=7000, fleets=end > 300)  # the level is raised on the way
    step.keeps_backlogs = end > 500
    if rng.random() < 0.7:  # from a hub
        step.hub = rng.randint(1, 3)
        last_sequence = state.hubs[step.hub].sequence if step.hub in state.hubs else 0
        is_new = rng.random() < 0.9  # otherwise the hub repeats a step
        step.sequence = last_sequence + 1 if is_new else last_sequence
        step.calls.extend(random_call(rng, end) for _ in range(3))
        # A message with QoS 2: its connection, its packet id, and perhaps its checksum.
        step.receivers[:] = [rng.randint(1, 3)]
        step.received[:] = [rng.randint(1, 3)]
        step.checksums[:] = rng.choice(([], [7], [8]))
    else:  # from the keeper
        step.lost_hubs.append(rng.randint(1, 20))  # mostly one that does not exist
        state.prepare_some()
        step.due.extend(state.take_due(now_ms, 100))
        step.wills_sent.extend(state.due_wills)
        if step.fleets:
            step.matches.add(key=rng.choice(KEYS), offsets=[end], ends=[end + 2])
            step.matches.add(filter=rng.choice(NAMES), offsets=[end], ends=[end + 1], cursor=rng.randint(0, end))
            step.endings.add(key=rng.choice(KEYS), user_deleted_ms=rng.choice((None, 1)))
        else:
            step.matches.add(key=rng.choice(KEYS), offsets=[end, end + 1], dense=rng.random() < 0.2)
    return step


def owed(state):
    """The keys of the sessions that a message to a/b is for, once for each filter that matches it."""
    return sorted(one.key for owners in state.index.of_filters(b"a/b") for one in owners)


@pytest.mark.slow
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(5))
def test_a_replica_restored_at_any_step_stays_equal_and_nothing_overdue_is_forgotten(seed):
    rng = Random(seed)
    leader = StoredSessions()
    follower = StoredSessions()
    for number in range(400):
        now_ms = 300 * number
        end = 2 * number
        step = random_step(rng, leader, now_ms, end)
        follower = StoredSessions(follower.stored())
        for state in leader, follower:
            state.apply(step, end)
        assert leader.stored() == follower.stored()
        # What the state keeps up to date along the way equals what is computed afresh.
        sessions = list(leader.by_key.values())
        assert leader.stored().sessions == [StoredSession.of(one.stored()).encode() for one in sessions]
        assert all(list(map(Filter.of, one.stored().filters)) == list(one.filters.values()) for one in sessions)
        assert leader.usage.size_bytes == sum(StoredSession.of(one.stored()).size_bytes for one in sessions)
        ranges = [*leader.filter_backlogs.values(), *(one.backlog.ranges for one in sessions)]
        assert leader.stored().offsets == sum(map(len, ranges))
        shared = sum(b"$share/g/a" in one.filters for one in sessions)
        assert shared == sum(one.sessions for one in leader.shares.values())
        follower.prepare_some()
        assert owed(leader) == owed(follower)
        if not step.hub:  # the keeper's step has dealt with all that was due
            assert all(one.deadline_ms > now_ms for one in leader.by_key.values())


def claim(state, keys, *, fleets=False):
    """Claim the session of each key for a new connection, all in one step. Returns the outcomes."""
    sequence = state.hubs[1].sequence + 1 if state.hubs else 1
    calls = [mq.Call(connection=sequence << 20 | at, claim={"key": key}) for at, key in enumerate(keys)]
    state.apply(mq.Step(hub=1, sequence=sequence, calls=calls, size_bytes_max=1 << 30, fleets=fleets), 0)
    return list(state.hubs[1].result.outcomes)


def test_a_session_is_not_taken_over_until_its_old_will_is_in_the_log():
    state = StoredSessions()
    key = b"\0device"

    def claim_with_will(sequence, will):
        call = mq.Call(connection=sequence, claim=mq.Claim(key=key, force=True, will=mq.Will(record=will)))
        state.apply(mq.Step(hub=1, sequence=sequence, calls=[call], size_bytes_max=1 << 30), 0)
        return list(state.hubs[1].result.outcomes)

    assert claim_with_will(1, b"old") == [mq.DONE]
    assert claim_with_will(2, b"new") == [mq.BUSY]
    assert [state.by_key[due].will for due in state.due_wills] == [b"old"]
    state.apply(mq.Step(wills_sent=[key]), 1)
    assert claim_with_will(3, b"new") == [mq.DONE]


@pytest.mark.slow
def test_no_snapshot_restore_or_failover_converts_all_sessions_at_once(monkeypatch):
    state = StoredSessions()
    converted = []  # the sessions that are encoded or decoded
    claim(state, [b"\0%d" % number for number in range(2 * table.CHANGED_MAX)])
    for name in "encode", "of":
        convert = getattr(StoredSession, name)
        monkeypatch.setattr(StoredSession, name, lambda one, convert=convert: converted.append(one) or convert(one))
    restored = StoredSessions(state.stored())
    assert len(converted) == table.CHANGED_MAX
    assert not restored.prepare_some()
    assert len(converted) < 2 * table.CHANGED_MAX


def test_each_user_that_fills_the_cluster_leaves_sessions_for_the_next(monkeypatch):
    monkeypatch.setattr(usage, "SESSIONS_MAX", 1000)
    state = StoredSessions()

    def granted(user, numbers):
        return claim(state, [user + b"\0%d" % number for number in numbers], fleets=True).count(mq.DONE)

    assert granted(b"fleet", range(50)) == 50
    # By `leaves_reserve`, a user with 852 of the 1000 must leave 98 free.
    assert granted(b"rig", range(1000)) == 852
    assert granted(b"fleet", range(50, 100)) == 50
    assert all(granted(user, range(1000)) for user in (b"", b"second rig", b"third rig"))
    assert granted(b"rig", [1001]) == 0


def test_below_level_13_one_user_cannot_take_the_last_sessions(monkeypatch):
    monkeypatch.setattr(usage, "SESSIONS_MAX", 200)
    state = StoredSessions()
    # Anyone may fill 90%, which is 180. The last 20 are for users who have at most 1%, which is 2.
    assert claim(state, [b"ann\0%d" % number for number in range(200)]).count(mq.DONE) == 180
    assert claim(state, [b"bob\0%d" % number for number in range(3)]) == [mq.DONE, mq.DONE, mq.FULL]
    assert claim(state, [b"device%d\0" % number for number in range(30)]).count(mq.DONE) == 18


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_a_backlog_never_skips_an_owed_offset(seed, monkeypatch):
    monkeypatch.setattr(backlogs, "OFFSETS_MAX", 5)
    rng = Random(seed)
    backlog = SessionBacklog(cursor=0)
    matches = []  # the offsets of all messages for the session
    cursor = 0  # the client has finished with those below it
    for matched in range(10, 400, 10):  # the keeper has looked at the log up to here
        start = max(0, len(matches) - rng.randrange(3))  # a new keeper repeats some
        matches += sorted(rng.sample(range(matched - 10, matched), rng.randrange(4)))
        new = matches[start:]
        dense = rng.random() < 0.1  # only the first and the last are given, and any between them may match
        backlog.add_offsets(new[:1] + new[-1:] if dense else new, dense=dense)
        if rng.random() < 0.3:
            cursor = rng.randint(cursor, matched)
            backlog.advance(cursor)
        read = set()
        offset = backlog.cursor
        while (offset := backlog.next_from(offset, matched)) < matched:
            read.add(offset)
            offset += 1
        assert read >= {one for one in matches if one >= cursor}
        assert backlog.count(backlog.cursor, matched, matched) == len(read)
