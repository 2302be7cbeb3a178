"""The replicated state of sessions, under random steps."""

from random import Random

import pytest

from quorumlog.node.mqtt import session
from quorumlog.node.mqtt.session import Backlog
from quorumlog.node.mqtt.state import Sessions
from quorumlog.proto import mqtt_pb2 as mq

KEYS = [b"\0%d" % number for number in range(5)]
NAMES = [b"a", b"a/+", b"#", b"$share/g/a"]


def random_call(rng, end):
    progress = mq.Progress(cursor=rng.randint(0, end), done=[end], sending={3: 2, 1: 0}, released=[rng.randint(1, 3)])
    will = rng.choice([None, mq.Will(record=b"will", delay_seconds=rng.choice((0, 2)))])
    claim = mq.Claim(key=rng.choice(KEYS), clean=rng.random() < 0.2, force=rng.random() < 0.5, will=will)
    claim.expiry_seconds = rng.choice((0, 3, session.NEVER))
    added = [mq.Filter(name=name, options=rng.randrange(3)) for name in rng.choices(NAMES, k=2)]
    kinds = {
        "claim": claim,
        "change_filters": mq.ChangeFilters(added=added, removed=[rng.choice(NAMES)]),
        "progress": progress,
        "release": mq.Release(drop_will=rng.random() < 0.5, progress=progress),
    }
    return mq.Call(connection=rng.randint(1, 3), **dict([rng.choice(list(kinds.items()))]))


def random_step(rng, state, now_ms, end):
    step = mq.Step(now_ms=now_ms, size_bytes_max=7000)
    if rng.random() < 0.7:
        step.hub = rng.randint(1, 3)
        step.sequence = (state.hubs[step.hub].sequence if step.hub in state.hubs else 0) + (rng.random() < 0.9)
        step.calls.extend(random_call(rng, end) for _ in range(3))
        step.receivers[:], step.received[:] = [rng.randint(1, 3)], [rng.randint(1, 3)]
    else:
        step.lost_hubs.append(rng.randint(1, 20))
        step.due.extend(state.take_due(now_ms, 100))
        step.wills_sent.extend(state.due_wills)
        step.matches.add(key=rng.choice(KEYS), offsets=[end, end + 1], dense=rng.random() < 0.2)
    return step


@pytest.mark.parametrize("seed", range(5))
def test_a_replica_restored_at_any_step_stays_equal_and_nothing_overdue_is_forgotten(seed):
    rng, leader, follower = Random(seed), Sessions(), Sessions()
    for number in range(400):
        step = random_step(rng, leader, now_ms := 300 * number, end := 2 * number)
        follower = Sessions(follower.stored())
        for state in leader, follower:
            state.apply(step, end)
        assert leader.stored() == follower.stored()
        assert list(leader.stored().sessions) == [
            one.stored().SerializeToString(deterministic=True) for one in leader.by_key.values()
        ]
        assert (leader.size_bytes, leader.shares) == (follower.size_bytes, follower.shares)
        assert step.hub or all(one.deadline_ms > now_ms for one in leader.by_key.values())


@pytest.mark.parametrize("seed", range(20))
def test_a_backlog_never_skips_an_owed_offset(seed, monkeypatch):
    monkeypatch.setattr(session, "OFFSETS_MAX", 5)
    rng, backlog, matches, cursor = Random(seed), Backlog(0), [], 0
    for matched in range(10, 400, 10):
        start = max(0, len(matches) - rng.randrange(3))  # a new keeper repeats some
        matches += sorted(rng.sample(range(matched - 10, matched), rng.randrange(4)))
        new, dense = matches[start:], rng.random() < 0.1
        backlog.add(new[:1] + new[-1:] if dense else new, dense=dense)
        if rng.random() < 0.3:
            backlog.advance(cursor := rng.randint(cursor, matched))
        read, offset = set(), backlog.cursor
        while (offset := backlog.next_from(offset, matched)) < matched:
            read.add(offset)
            offset += 1
        assert read >= {one for one in matches if one >= cursor}
        assert backlog.count(backlog.cursor, matched, matched) == len(read)
