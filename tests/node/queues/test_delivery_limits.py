"""`rate`, `max_running` and releasing with a delay."""

import random
from itertools import combinations, pairwise

import pytest

from quorumlog.common.queues.rates import per_second
from quorumlog.core.queues.session import WorkSession
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Attached


@pytest.mark.slow
@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("seed", range(20))
def test_no_interval_exceeds_the_rate_and_no_moment_max_running(seed):
    rng, times, running, sent = random.Random(seed), [], [], 0
    rate, most = rng.choice(("20/s", "2.5/s", "40/m")), rng.randint(1, 6)
    kind = rng.choice(({}, {"max_priority": 2}, {"ordered_by_key": True}))
    queue = Attached(rate=rate, max_running=most, max_attempts=0, **kind)
    for _ in range(200):
        if (step := rng.randrange(12)) < 3:
            sent += 1
            queue.send(b"%d" % sent, key=b"%d" % rng.randrange(9), priority=b"%d" % rng.randrange(3))
        elif step < 7:
            running += (got := queue.receive(rng.randint(1, 8), lease_ms=10**7))
            times += [queue.clock.now()] * len(got)
            assert not got or len(running) <= most
        elif step < 10 and running:
            queue.settle(running.pop(), rng.choice(("ACK", "NACK", "RELEASE", "POSTPONE")), delay_ms=100)
        elif step == 10:
            queue.fail_over()
        elif step == 11:
            queue.alter(max_running=(most := rng.randrange(7)))
        queue.run(rng.choice((0, 0, 0.02, 0.1, 0.1, 2)))
    assert len(times) > 5
    for (first, began), (last, ended) in combinations(enumerate(times), 2):
        assert last - first + 1 <= per_second(rate) * (ended - began + 0.01) + max(1, per_second(rate))
    queue.alter(rate=None, max_running=None)
    queue.run(1)
    while running := running or queue.receive():
        queue.settle(running.pop(), "ACK")
    assert queue.log.state.totals["acked"] == sent


def test_a_rate_saves_up_one_second_and_then_spaces_deliveries_evenly():
    queue, times = Attached(rate="5/s"), []
    (_, one), (_, two) = queue.stream(1, 99), queue.stream(2, 99)
    queue.run(10)
    assert not stats_of(queue.dispatcher).limited_by
    queue.send(*[b"x"] * 30)
    assert (len(one + two), stats_of(queue.dispatcher).limited_by) == (5, "rate")
    for _ in range(410):
        queue.run(0.01)
        times += [queue.clock.now()] * (len(one + two) - 5 - len(times))
    assert [later - earlier for earlier, later in pairwise(times)] == pytest.approx([0.2] * 19, abs=0.011)


def test_a_new_leader_neither_restarts_nor_skips_the_wait_of_a_slow_rate():
    queue = Attached(rate="1/h")
    queue.send(b"a", b"b")
    assert queue.receive() == [b"a"]
    queue.settle(b"a", "ACK")
    queue.run(3000)
    queue.fail_over()
    queue.run(599)
    assert (queue.available(), queue.receive()) == (0, [])
    queue.run(2)
    assert (queue.available(), queue.receive()) == (1, [b"b"])


def test_a_paused_queue_still_expires_and_is_full_whatever_its_workers_have_room_for():
    queue = Attached(max_running=0, max_length=1, ttl_ms=1000)
    _, got = queue.stream(1, 10)
    queue.send(b"a")
    assert queue.dispatcher.refusal(1, 1, [1], exact=False).code == pb.QUEUE_FULL
    queue.run(2)
    assert (got, queue.dead, stats_of(queue.dispatcher).limited_by) == ([], [(b"a", "expired")], "paused")


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("arrived", [False, True])
def test_a_release_with_a_delay_holds_across_a_reconnect_and_costs_no_attempt(arrived, fails_over):
    def connect():
        workers, request = queue.dispatcher.workers, session.open_request()
        worker = workers.attach(request.open, inbox.append)
        workers.on_request(worker, request)
        queue.run()
        return worker

    queue, inbox = Attached(ordered_by_key=True, max_attempts=1), []
    session = WorkSession(pb.QueuePartition(), 1, 1, lambda: None)
    queue.send(b"a", b"b", key=b"k")
    queue.dispatcher.workers.on_request(worker := connect(), session.next_request())
    queue.run()
    (job,) = session.on_response(inbox[-1])
    job.release(delay="10s")
    request = session.next_request()
    if arrived:
        queue.dispatcher.workers.on_request(worker, request)
        queue.run()
    if fails_over:
        queue.fail_over()
    _, got = queue.stream(2, 5)
    connect()
    queue.run(9.9)
    assert got == []
    queue.run(0.2)
    assert ([one.value for one in got], queue.log.state.totals) == ([b"a"], {})


def test_any_text_is_a_rate_in_range_or_none():
    rng = random.Random(1)
    for _ in range(3000):
        text = "".join(rng.choices([*"019./e-² \n", "9" * 9, "inf", "/s", "/m", "/h"], k=rng.randrange(6)))
        assert not per_second(text) or (0 < per_second(text) <= float(text[:-2]) <= 1e9)


@pytest.mark.parametrize("lease_ms", [0, 60_000])
def test_a_new_leader_counts_the_leases_of_receive_against_their_key(lease_ms):
    queue = Attached(fair_by_key=True, max_running_per_key=2)
    queue.send(b"1", b"2", b"3", key=b"a")
    assert queue.receive(lease_ms=lease_ms) == [b"1", b"2"]
    queue.fail_over()
    assert queue.receive() == []
    queue.settle(b"1", "ACK")
    assert queue.receive() == [b"3"]


def test_a_limit_counts_jobs_and_retries_from_before_it_and_a_lower_one_takes_none_away():
    queue = Attached()
    queue.send(b"1", b"2", b"3", b"4", key=b"a")
    queue.receive(3, lease_ms=60_000)
    queue.settle(b"3", "NACK", delay_ms=1000)
    queue.alter(fair_by_key=True, max_running_per_key=2)
    queue.fail_over()
    queue.run(2)
    assert queue.receive() == []
    queue.alter(max_running_per_key=1)
    assert not queue.settle(b"1", "ACK").refused
    assert queue.receive() == []
    queue.settle(b"2", "ACK")
    assert queue.receive() == [b"3"]
