"""When tiny batches wait for a leader's answer, under virtual time."""

import heapq
import itertools
import random
from typing import NamedTuple

import pytest

from quorumlog.core.producer.core import ProducerCore, ProducerSettings
from quorumlog.core.producer.pacing import ANSWER_WAIT_SECONDS_MAX, TINY_BATCH_BYTES

LINGER = ProducerSettings().linger


def leader_of(sender):
    """Leader "a" has the even partitions, and "b" the odd ones."""
    return "ab"[sender.partition % 2]


def append(core, partition, now, size_bytes=100):
    return core.append(
        "t",
        topic_id=bytes(16),
        partition=partition,
        value=bytes(size_bytes),
        key=None,
        headers=(),
        timestamp_ms=0,
        now=now,
    )


def send_due(core, now):
    """Let the producer send what is due at `now`. Returns an attempt for each batch that goes out."""
    return [attempt for _, attempts in core.poll(now, leader_of) for attempt in attempts]


def partitions(attempts):
    return [attempt.sender.partition for attempt in attempts]


def answer(core, attempt, now):
    """Deliver the leader's confirmation of one batch."""
    core.pacing.answered(leader_of(attempt.sender), attempt.sent_at, now)
    core.appended(attempt, 0)


def core_after(answer_seconds, **settings):
    """A producer whose leader "a" has taken these times to answer."""
    core = ProducerCore(ProducerSettings(**settings), producer_id=1, epoch=0, rng=random.Random(1))
    for seconds in answer_seconds:
        core.pacing.answered("a", sent_at=-1 - seconds, now=-1)  # before the test's time 0
    return core


LOADED = [0.002] + [0.04] * 30
"""The answer times of a leader that is usually much slower than at its best."""


def test_tiny_batches_for_a_loaded_leader_go_out_with_its_answer_and_hold_up_no_other_leader():
    core = core_after(LOADED)
    append(core, partition=0, now=0.0)
    append(core, partition=1, now=0.0)
    first, _ = send_due(core, now=0.0)  # lone records do not wait
    for partition in 0, 2, 3:
        append(core, partition=partition, now=0.001)
    assert partitions(send_due(core, now=0.01)) == [3]
    answer(core, first, now=0.02)
    core.request_done("a")
    assert partitions(send_due(core, now=0.02)) == [0, 2]


@pytest.mark.parametrize(
    ("answer_seconds", "settings", "size_bytes", "waits_seconds"),
    [
        pytest.param(LOADED, {}, 100, ANSWER_WAIT_SECONDS_MAX, id="loaded"),
        # An answer is awaited for twice its usual time at most.
        pytest.param([0.002] + [0.01] * 99, {}, 100, 0.02, id="overdue"),
        pytest.param(LOADED, {"delivery_timeout": 0.1}, 100, 0.01, id="short delivery timeout"),
        pytest.param(LOADED, {"waits_for_answers": False}, 100, LINGER, id="explicit linger"),
        pytest.param(LOADED, {}, TINY_BATCH_BYTES, LINGER, id="not tiny"),
        pytest.param(LOADED, {"buffer_memory": 400}, 100, LINGER, id="buffer half full"),
        pytest.param([], {}, 100, LINGER, id="unknown"),
        pytest.param([0.002] * 30, {}, 100, LINGER, id="quick"),
        pytest.param([0.04, 0.05] * 15, {}, 100, LINGER, id="far away"),
        pytest.param([0.02, 0.04] * 15, {}, 100, LINGER, id="slow disk"),
        pytest.param([0.002] + [0.04] * 1000, {}, 100, LINGER, id="slow for good"),
    ],
)
def test_how_long_a_batch_waits_for_an_answer_that_does_not_come(answer_seconds, settings, size_bytes, waits_seconds):
    core = core_after(answer_seconds, **settings)
    append(core, partition=0, now=0.0)
    send_due(core, now=0.0)
    append(core, partition=2, now=0.0, size_bytes=size_bytes)
    assert send_due(core, now=0.0) == []
    wakeup = core.next_wakeup(0.0)
    assert wakeup == pytest.approx(waits_seconds, rel=0.01)
    assert send_due(core, 0.99 * wakeup) == []
    assert partitions(send_due(core, wakeup)) == [2]


def test_a_flush_ends_the_wait():
    core = core_after(LOADED)
    append(core, partition=0, now=0.0)
    send_due(core, now=0.0)
    append(core, partition=2, now=0.0)
    with core.flush():
        assert partitions(send_due(core, now=0.0)) == [2]


def test_a_stuck_partition_does_not_make_the_leaders_others_wait():
    core = core_after(LOADED)
    append(core, partition=0, now=0.0)
    append(core, partition=2, now=0.0)
    _stuck, other = send_due(core, now=0.0)
    append(core, partition=2, now=0.001)
    answer(core, other, now=0.01)
    assert partitions(send_due(core, now=0.01)) == [2]


class Answer(NamedTuple):
    arrives_at: float
    tie_breaker: int
    address: str
    attempts: list


def serve_handlers(seed, round_trips, request_seconds, *, waits_for_answers):
    """Return how many records 12 handlers get through in 3 s, if each waits for its record before it sends the next.

    Each leader works on one request at a time, for about `request_seconds`. `round_trips` has the network's seconds.
    """
    rng = random.Random(seed)
    tie_breakers = itertools.count()
    answers = []  # a heap of Answer
    core = core_after([], waits_for_answers=waits_for_answers)
    free_at = {"a": 0.0, "b": 0.0}  # when each leader has finished the requests that it has
    now = 0.0
    records = 0
    for _ in range(12):
        append(core, rng.randrange(12), now)
    while now < 3:
        for address, attempts in core.poll(now, leader_of):
            free_at[address] = max(free_at[address], now) + request_seconds * rng.uniform(0.2, 1.8)
            arrives_at = free_at[address] + round_trips[address]
            heapq.heappush(answers, Answer(arrives_at, next(tie_breakers), address, attempts))
        now = min(answers[0].arrives_at, core.next_wakeup(now) + 1e-9)  # just after the wakeup, despite rounding
        if now == answers[0].arrives_at:
            _, _, address, attempts = heapq.heappop(answers)
            count = sum(attempt.batch.count for attempt in attempts)
            for attempt in attempts:
                answer(core, attempt, now)
            core.request_done(address)
            for _ in range(count):
                append(core, rng.randrange(12), now)
            records += count
    return records


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("round_trips", "request_seconds", "gain_min"),
    [
        pytest.param({"a": 0.001, "b": 0.001}, 0.01, 1.2, id="loaded"),
        pytest.param({"a": 0.002, "b": 0.002}, 0.001, 0.97, id="zones"),
        pytest.param({"a": 0.03, "b": 0.03}, 0.001, 0.97, id="far away"),
        pytest.param({"a": 0.001, "b": 0.03}, 0.001, 0.97, id="one slow leader"),
    ],
)
def test_waiting_handlers_gain_under_load_and_lose_nothing_otherwise(round_trips, request_seconds, gain_min):
    def records(*, paced):
        return sum(serve_handlers(seed, round_trips, request_seconds, waits_for_answers=paced) for seed in range(2))

    assert records(paced=True) / records(paced=False) >= gain_min
