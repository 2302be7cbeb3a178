"""Queues whose records, tags and leader change under them, and leases with their own length."""

import random

import pytest

from quorumlog.node.queues import backlog, capacity, dispatcher, removals, scanner
from quorumlog.node.queues.replicated import state
from quorumlog.node.queues.requests import calls
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Attached, Log


@pytest.mark.slow
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("alters_tags", [False, True])
@pytest.mark.parametrize("seeds", [range(15), range(15, 30)])
def test_every_message_is_delivered_once_or_counted_as_missed(seeds, alters_tags, monkeypatch):
    for module in (backlog, removals, state):
        monkeypatch.setattr(module, "BLOCK_OFFSETS", 4)
    for seed in seeds:
        check_random_history(random.Random(seed), alters_tags, fair=seed % 3 == 2)


def check_random_history(rng, alters_tags, *, fair):
    kind = rng.choice(({}, {"max_priority": 2}, {"ordered_by_key": True}))
    kind["fair_by_key"] = fair
    follows = not alters_tags or rng.random() < 0.5
    queue, tags = Attached(follows_retention=follows, tags=["a", "b"], lease_ms=10**9, max_attempts=0, **kind), "ab"
    log, sent, acked, owed = queue.log, [], set(), set()

    def work(count, share):
        log.reads_max = float("inf")
        queue.send()
        available, values = queue.available(), queue.receive(count)
        assert len(values) <= available
        is_served = bool(values) if fair else len(values) == count  # a fair queue may have to open more first
        assert is_served or not queue.available()
        for value in values:
            assert int(value) in log._records.keys() - acked
            if rng.random() < share:
                assert not queue.settle(value, "ACK", strict=True).refused
                acked.add(int(value))
            else:
                queue.settle(value, "NACK", delay_ms=rng.choice((0, 3000)))
        return values

    for _ in range(60):
        log.reads_max, step = log.reads + rng.choice((0, 3, 1000)), rng.randrange(9)
        if step < 3:
            for _ in range(rng.randrange(8)):
                sent.append(tag := rng.choice("abc" if alters_tags else "ab"))
                owed |= {log.end} if tag in tags else set()
                queue.send(
                    b"%d" % log.end, key=b"%d" % rng.randrange(4), tag=tag.encode(), priority=b"%d" % rng.randrange(3)
                )
        elif step == 3:
            queue.trim(rng.randint(log.start, log.end if follows else log.state.floor()))
        elif step == 4 and follows:
            log.passes, log.compacted_end = log.passes + 1, max(log.compacted_end, log.state.scanned)
            log.remove(offset for offset in range(log.compacted_end) if rng.random() < 0.3)
        elif step == 5:
            queue.fail_over()
        elif step == 6 and alters_tags:
            queue.retag(tags := rng.sample("abc", rng.randint(1, 3)))
            log.reads_max = float("inf")
            queue.fail_over() if rng.random() < 0.3 else queue.run()
            reached = max((-1, *acked, *log.state.open)) + 1 if not follows else log.state.reached
            owed = {offset for offset in (*owed, *range(reached, log.end)) if sent[offset] in tags}
        else:
            work(rng.randint(1, 4), 0.7)
        queue.dispatcher.wake()
        queue.run(rng.random())
    log.reads_max = float("inf")
    queue.dispatcher.wake()
    queue.run(5)
    expected = len(acked) + stats_of(queue.dispatcher).ready
    while work(10, 1):
        pass
    assert len(acked) == expected
    assert owed & log._records.keys() <= acked
    assert (queue.dispatcher.table.size_bytes, log.state.open, log.state.cursors()) == (0, {}, {})
    if not alters_tags:
        assert log.state.totals["missed"] == len(owed - acked)


def test_a_trim_reads_one_block_and_lets_a_running_job_finish():
    queue = Attached(follows_retention=True, max_attempts=1)
    queue.send(*(b"%d" % number for number in range(6000)))
    queue.receive(2)
    queue.log.reads = 0
    queue.trim(3000)
    assert queue.log.reads <= state.BLOCK_OFFSETS
    assert not queue.settle(b"0", "ACK", strict=True).refused
    queue.settle(b"1", "NACK")
    stats = stats_of(queue.dispatcher)
    assert (stats.ready, stats.totals["missed"], queue.dead, queue.receive(1)) == (3000, 2999, [], [b"3000"])


@pytest.mark.parametrize("seed", range(40))
def test_a_held_message_whose_record_is_removed_is_missed_when_it_returns(seed):
    rng = random.Random(seed)
    queue = Attached(follows_retention=True, max_attempts=0, lease_ms=30_000, ordered_by_key=rng.random() < 0.5)
    for number in range(12):
        queue.send(b"%d" % number, key=b"%d" % rng.randrange(6))
    worker, _ = queue.stream(worker_id=1, credit=2)
    held = queue.receive(4, lease_ms=rng.choice((0, 20_000)))
    if rng.random() < 0.5:
        removed = range(rng.randint(1, 12))
        queue.trim(len(removed))
    else:
        removed = rng.sample(range(12), 8)
        queue.log.remove(removed)
        queue.log.passes += 1
        queue.log.compacted_end = 12
        queue.send()
    queue.run(2)
    if rng.random() < 0.5:
        queue.fail_over()
    else:
        queue.dispatcher.workers.detach(worker)
    for value in held:
        if action := rng.choice(("NACK", "RELEASE", "POSTPONE", None)):  # or its lease expires
            queue.settle(value, action, delay_ms=1000)
    for _ in range(60):
        queue.run(1)
    stats = stats_of(queue.dispatcher)
    assert (stats.ready, stats.leased, stats.totals["missed"]) == (12 - len(removed), 0, len(removed))
    assert queue.log.state.counted_passes == queue.log.passes


def test_new_tags_begin_after_the_last_message_that_was_handed_out():
    queue = Attached(tags=["a"])
    for value in (b"b0", b"a1", b"b2", b"a3", b"b4"):
        queue.send(value, tag=value[:1])
    assert queue.receive(1) == [b"a1"]
    queue.retag(["b"])
    queue.settle(b"a1", "RELEASE")
    assert queue.receive() == [b"a1", b"b2", b"b4"]
    assert queue.log.state.totals["skipped"] == 1


@pytest.mark.slow
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("kind", [{}, {"max_priority": 2}, {"ordered_by_key": True, "follows_retention": True}])
def test_every_message_of_a_removed_tag_is_delivered_or_counted_as_skipped(kind):
    def work(count):
        log.reads_max = float("inf")
        queue.send()
        return [queue.settle(value, "ACK") for value in queue.receive(count)]

    for rng in map(random.Random, range(15)):
        tags, sent = list("abcde"), rng.choices("abcdex", k=80)
        log = (queue := Attached(tags=tags, **kind)).log
        log.reads_max = rng.randrange(200)
        for tag in sent:
            queue.send(b"%d" % log.end, tag=tag.encode(), priority=b"%d" % rng.randrange(3))
        while len(tags) > 1:
            log.reads_max, step = log.reads + rng.randrange(40), rng.randrange(5)
            if step == 0:
                work(rng.randint(1, 8))
            elif step == 1:
                queue.fail_over()
            else:
                queue.retag(tags := tags[1:])
            queue.run(rng.choice((0.01, 2)))
        while work(80):
            pass
        assert log.state.totals["acked"] + log.state.totals["skipped"] == len(sent) - sent.count("x")


@pytest.mark.parametrize("fails_over", [False, True])
def test_each_lease_ends_at_its_own_time(fails_over):
    queue = Attached(lease_ms=30_000)
    queue.send(b"100", b"5", b"60", b"10")
    for lease_ms in (100_000, 5000, 0, 100_000):
        queue.receive(1, lease_ms=lease_ms)
    queue.settle(b"60", "RENEW", lease_ms=60_000)
    queue.settle(b"10", "RENEW", lease_ms=10_000)
    began = queue.clock.now()
    for value in (b"5", b"10", b"60", b"100"):
        queue.fail_over() if fails_over else None
        queue.run(began + int(value) - 0.1 - queue.clock.now())
        assert queue.receive() == []
        queue.run(0.2)
        assert queue.settle(value, "ACK", strict=True).refused
        stale = pb.Settlement(lease=queue.leases[value], strict=True)
        assert queue.receive(lease_ms=1000) == [value]
        queue.fail_over() if fails_over else None
        assert queue.call(calls.settle, [stale]).refused
        assert not queue.settle(value, "ACK", strict=True).refused


def test_a_receive_with_a_length_waits_for_its_commit_and_gives_back_if_it_is_cancelled():
    queue, replies = Attached(), []
    queue.send(b"a", b"b")
    queue.receive(1)
    queue.log.held = held = []
    poll = calls.receive(queue.dispatcher, pb.ReceiveRequest(lease_ms=10**6), replies.append)
    queue.run()
    assert (replies, stats_of(queue.dispatcher).leased) == ([], 2)
    queue.dispatcher.workers.detach(poll)
    queue.log.held = None
    queue.log.commit(*held.pop())
    assert (queue.receive(), replies) == ([b"b"], [])


@pytest.mark.parametrize(("opening", "seconds"), [({"transient": True}, 0), ({}, 2), ({"lease_ms": 90_000}, 92)])
def test_how_long_a_new_leader_keeps_the_jobs_of_an_absent_worker(opening, seconds):
    queue, replies = Attached(), []
    worker = queue.dispatcher.workers.attach(pb.WorkOpen(worker_id=1, **opening), lambda _: None)
    queue.dispatcher.workers.on_request(worker, pb.WorkRequest(credit=1))
    queue.send(b"a")
    queue.fail_over()
    if seconds:
        queue.run(seconds - 0.1)
    calls.receive(queue.dispatcher, pb.ReceiveRequest(max_wait_ms=1000), replies.append)
    queue.run()
    assert bool(replies) == (not seconds)
    queue.run(0.2)
    assert replies[0].deliveries.records[0].value == b"a"


def test_a_new_leader_writes_off_what_a_cursor_passed_before_it_was_counted(monkeypatch):
    queue = Attached(follows_retention=True, tags=["a"])
    queue.send(*(b"%d" % number for number in range(state.BLOCK_OFFSETS)), tag=b"a")
    queue.send(b"other", tag=b"b")
    queue.dispatcher.workers.on_request(
        queue.dispatcher.workers.attach(pb.WorkOpen(worker_id=1), lambda _: None), pb.WorkRequest(credit=1)
    )
    queue.run()
    with monkeypatch.context() as patch:
        patch.setattr(removals.Removals, "run", lambda *_: None)  # as while it waits for a read
        patch.setattr(dispatcher.Dispatcher, "_drop", lambda *_: None)  # as while the window is full
        queue.trim(state.BLOCK_OFFSETS - 1)
        assert queue.receive(1) == [b"%d" % (state.BLOCK_OFFSETS - 1)]
    queue.fail_over()
    queue.run(5)
    assert (stats_of(queue.dispatcher).ready, queue.log.state.totals["missed"]) == (1, state.BLOCK_OFFSETS - 1)


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("seed", range(10))
def test_committed_leases_need_no_window_and_other_deliveries_stay_within_it(seed):
    def on_reply(response):
        for record, again in zip(response.deliveries.records, response.deliveries.redelivered, strict=True):
            assert again or record.offset not in seen
            seen.add(record.offset)

    def commit_one():
        update, done = queue.log.held.pop()
        queue.log.state.apply(update)
        done()

    rng, queue, seen = random.Random(seed), Attached(ordered_by_key=bool(seed % 2)), set()
    for number in range(1500):
        queue.log.append(pb.Record(key=b"%d" % (number // 2)), 0)
    queue.log.held = []
    calls.receive(queue.dispatcher, pb.ReceiveRequest(max_messages=5, lease_ms=10**6), on_reply)
    queue.run()
    commit_one()
    assert len(seen) == 5
    for _ in range(60):
        if (step := rng.randrange(8)) < 4:
            request = pb.ReceiveRequest(max_messages=rng.choice((1, 60)), lease_ms=rng.choice((0, 100, 10**6)))
            calls.receive(queue.dispatcher, request, on_reply)
        elif step == 4:
            queue.fail_over()
            queue.log.held = []
        elif queue.log.held:
            commit_one()
        queue.run(rng.random() / 5)


def test_a_watch_is_told_when_another_queue_makes_room(monkeypatch):
    monkeypatch.setattr(capacity, "OPEN_RESERVED", 0)
    usage = (queue := Attached()).dispatcher._usage
    usage.open = usage.open_max
    queue.send(b"a")
    queue.run(5)
    assert not queue.available()
    usage.open = 0
    queue.run(5)
    assert queue.available() == 1


def test_a_watch_does_not_name_a_partition_that_is_still_searched_for_a_tag():
    queue = Attached(tags=["rare"])
    queue.log.reads_max = 2
    queue.send(b"a", b"b", b"c", tag=b"common")
    assert not queue.available()
    queue.log.reads_max = float("inf")
    queue.send(b"d", tag=b"rare")
    assert queue.available() == 1


@pytest.mark.parametrize("seed", range(5))
def test_a_new_queue_scans_one_partition_at_a_time(seed, monkeypatch):
    def start(size):
        log = Log()
        for _ in range(size):
            log.append(pb.Record(), 0)
        return dispatcher.Dispatcher(queue.definition, None, log.state, log, clock, queue.timers, rng, usage)

    def scanned():
        return sum(one.backlogs.scanned for one in partitions)

    monkeypatch.setattr(scanner, "SCAN_STEP", 50)
    monkeypatch.setattr(scanner, "SCAN_TURN", 100)
    monkeypatch.setattr(scanner, "SMALL_BACKLOG", 0)
    rng, queue, usage, replies = random.Random(seed), Attached(follows_retention=seed < 2), capacity.NodeUsage(), []
    clock = queue.dispatcher.clock
    partitions = [start(rng.randrange(300, 500)) for _ in range(12)]
    assert (scanned(), start(1).backlogs.count) == (100, 1)
    for one in partitions[:-1]:
        stream = one.workers.attach(pb.WorkOpen(worker_id=1), lambda _: None)
        one.workers.on_request(stream, pb.WorkRequest(credit=1))
    calls.receive(partitions.pop(), pb.ReceiveRequest(lease_ms=1000), replies.append)
    for _ in range(rng.randrange(33, 38)):
        before = scanned()
        queue.timers.run(clock.now())
        assert scanned() - before <= 150
        assert replies
    assert all(one.backlogs.count for one in partitions)

    rng.shuffle(partitions)
    for one in partitions[:4]:
        one.close(pb.Error())
    partitions[4].log.reads_max, partitions[4].log.problem = 0, "damaged"
    queue.run()
    assert all(one.backlogs.count + len(one.table.open) == one.log.end for one in partitions[5:])


def slow_to_read(**policy):
    def read(offset):
        queue.clock.advance(0.001)
        return Log.read(queue.log, offset)

    queue = Attached(**policy)
    queue.log.read = read
    return queue


@pytest.mark.parametrize("follows", [False, True])
def test_priorities_and_limits_apply_right_after_a_burst(follows, monkeypatch):
    monkeypatch.setattr(scanner, "SMALL_BACKLOG", -1)
    queue = slow_to_read(max_priority=1, follows_retention=follows)
    queue.send(*[b"low"] * 100)
    queue.send(*[b"high"] * 100, priority=b"1")
    assert queue.stream(1, 1)[1][0].value == b"high"

    queue = slow_to_read(max_length=100, drop_head=True, follows_retention=follows)
    queue.send(*[b"old"] * 100)
    queue.send(*[b"new"] * 100)
    assert (stats_of(queue.dispatcher).ready, queue.receive(1)) == (100, [b"new"])


@pytest.mark.parametrize("follows", [False, True])
def test_a_burst_that_must_not_wait_reaches_an_idle_worker(follows, monkeypatch):
    monkeypatch.setattr(scanner, "SMALL_BACKLOG", -1)
    queue = slow_to_read(tags=["a"], follows_retention=follows)
    _, got = queue.stream(1, 100)
    queue.send(*[b"x"] * 100, tag=b"b")
    queue.send(*[b"x"] * 100, tag=b"a", ttl_ms=b"0")
    queue.run(1)
    assert (len(got), queue.dead) == (100, [])


@pytest.mark.parametrize("follows", [False, True])
def test_a_long_scan_leaves_the_node_time_for_other_work(follows, monkeypatch):
    monkeypatch.setattr(scanner, "SCAN_TURN", 100)
    monkeypatch.setattr(scanner, "SMALL_BACKLOG", 0)
    queue = slow_to_read(follows_retention=follows)
    for _ in range(1000):
        queue.log.append(pb.Record(), 0)
    if follows:
        queue.send()
    else:
        queue.fail_over()
    assert (len(queue.receive(1)), queue.dispatcher.backlogs.scanned) == (1, 100)
    queue.run(0.06)
    assert queue.dispatcher.backlogs.scanned == 200
    assert sum(len(queue.receive(250)) for _ in range(12)) == 999, "a Receive call does not wait for the rest"


@pytest.mark.parametrize(("partitions", "ready"), [(3, [0, 0, 0]), (1000, [0, 200, 200])])
def test_a_backlog_that_is_small_for_its_topic_is_counted_at_once(partitions, ready):
    def start():
        log = Log()
        for _ in range(200):
            log.append(pb.Record(), 0)
        parts = log.state, log, queue.dispatcher.clock, queue.timers, random.Random(1), usage
        return dispatcher.Dispatcher(queue.definition, None, *parts, partitions=partitions)

    queue, usage = Attached(tags=["rare"]), capacity.NodeUsage()
    assert [stats_of(start()).ready for _ in range(3)] == ready
