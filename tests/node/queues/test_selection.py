"""Removing selected messages from anywhere in a queue, and the states that a peek shows."""

import gc
import random
import tracemalloc
from math import inf

import pytest

from quorumlog.node.metadata.share_groups import SHARE
from quorumlog.node.queues import backlog, capacity, removals, table
from quorumlog.node.queues.fair import opener
from quorumlog.node.queues.replicated import packing, removed, state
from quorumlog.node.queues.requests import calls
from quorumlog.node.queues.requests.selection import SelectionStep, check_selection
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Attached


def select(queue, offsets, **options):
    """Begin a step. Returns the letters that wait for their target, and the replies."""
    letters, replies = [], []
    request = pb.RedriveQueueRequest(single=True, selection={"offsets": offsets, **options})
    SelectionStep(queue.dispatcher, request, letters.extend, replies.append).start()
    queue.run()
    return letters, replies


def remove(queue, offsets, **options):
    letters, _ = select(queue, offsets, **options)
    for _, moved, _ in letters:
        moved(True)
    queue.run()
    return [record.offset for record, *_ in letters]


def peek(queue, offset=0, count=1000):
    return queue.call(calls.peek, pb.PeekQueueRequest(offset=offset, max_messages=count)).deliveries


@pytest.mark.slow
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seeds", [range(20), range(20, 600)])
def test_exactly_the_selected_messages_leave_and_the_others_keep_their_order(seeds, monkeypatch):
    for module in (backlog, removals, state):
        monkeypatch.setattr(module, "BLOCK_OFFSETS", 4)
    monkeypatch.setattr(removed, "BITMAP_OFFSETS", 4)
    monkeypatch.setattr(packing, "PACKED_MAX", 3)
    monkeypatch.setattr(opener, "AHEAD_MIN", 4)
    for seed in seeds:
        check_random_history(random.Random(seed), fair=seed % 3 == 2)


def check_random_history(rng, *, fair):
    kind, follows = rng.choice(({}, {"max_priority": 2}, {"ordered_by_key": True})), rng.random() < 0.4
    queue = Attached(follows_retention=follows, lease_ms=10**9, max_attempts=0, fair_by_key=fair, **kind)
    if not kind and rng.random() < 0.5:
        queue.definition.group_type = SHARE
        queue.fail_over()
    log, keys, running, retags = queue.log, {}, set(), rng.random() < 0.4

    def load_slowly(done):
        while not done():
            log.reads_max = log.reads + rng.choice((6, 1000))
            queue.send()
        log.reads_max = inf

    def receive(count):
        for offset in map(int, queue.receive(count)):
            assert offset in keys.keys() - running
            assert "ordered_by_key" not in kind or offset == min(one for one in keys if keys[one] == keys[offset])
            running.add(offset)

    def settle(offset, action):
        queue.settle(b"%d" % offset, action, delay_ms=rng.choice((0, 3000)))
        running.remove(offset)
        if action == "ACK":
            keys.pop(offset, None)

    def trim():
        queue.trim(rng.randint(log.start, min(log.start + 9, log.end) if follows else log.state.floor()))
        for offset in range(log.start) if follows else ():
            keys.pop(offset, None)
        for offset in running - keys.keys():
            settle(offset, "ACK")

    def retag():
        if retags:
            queue.retag(["a", str(rng.random())])

    def take_some():
        share, log.reads_max = rng.random(), log.reads
        offsets = [offset for offset in range(log.end + 2) if rng.random() < share]
        letters, replies = select(queue, offsets)
        load_slowly(lambda: letters or replies)
        assert {record.offset for record, *_ in letters} == (keys.keys() & offsets) - running
        rng.choice((trim, retag, queue.run))()
        for record, moved, _ in rng.sample(letters, len(letters)):
            moved((stored := rng.random() < 0.8) or pb.Error(code=pb.QUEUE_FULL))
            if stored:
                keys.pop(record.offset, None)
        load_slowly(lambda: replies)

    for _ in range(50):
        if (step := rng.randrange(10)) < 3:
            for _ in range(rng.randrange(12)):
                key = keys[log.end] = b"%d" % rng.randrange(3)
                queue.send(b"%d" % log.end, key=key, tag=b"a", priority=b"%d" % rng.randrange(3))
        elif step < 5:
            receive(rng.randint(1, 4))
        elif step == 5 and running:
            settle(rng.choice(sorted(running)), rng.choice(("ACK", "NACK")))
        elif step == 6:
            queue.fail_over()
            running.clear()
        else:
            rng.choice((trim, retag, take_some, take_some))()
        queue.run(rng.random())
        start, count = rng.randint(0, log.end), rng.choice((3, 1000))
        assert [one.offset for one in peek(queue, start, count).records] == [one for one in keys if one >= start][
            :count
        ]
        stats = stats_of(queue.dispatcher)
        assert stats.ready + stats.leased + stats.delayed == len(keys)
    queue.run(5)
    while keys:
        receive(5)
        settle(min(running), "ACK")
    queue.run(5)
    assert (queue.receive(), queue.dispatcher.table.size_bytes, log.state.floor()) == ([], 0, log.end)


def test_earlier_messages_are_neither_read_nor_opened_and_the_log_is_released():
    queue = Attached()
    queue.send(*(b"%d" % number for number in range(3000)))
    queue.log.reads = 0
    assert (remove(queue, [2998]), queue.log.state.open) == ([2998], {})
    assert queue.log.reads < 10
    for first in range(1, 2501, 500):
        remove(queue, range(first, first + 500))
    queue.log.reads = 0
    remove(queue, [0])
    assert (queue.log.state.floor(), queue.log.reads < 10) == (2501, True)
    queue.settle(*queue.receive(1), "ACK")
    assert list(queue.log.state.removed.bitmaps) == [2]


def test_a_letter_on_its_way_is_not_delivered_and_outlasts_the_leader():
    queue = Attached()
    queue.send(b"a", b"b")
    select(queue, [1])
    assert [record.value for record in queue.stream(1, 9)[1]] == [b"a"]
    queue.fail_over()
    letters, _ = select(queue, [0, 1])
    assert not letters  # the worker may still claim its job
    queue.run(3)
    assert len(letters) == 2


def test_bad_selections_are_refused():
    for offsets in ([-1], [2, 1], [1, 1], [2**63 - 1], range(501)):
        assert check_selection(offsets).code == pb.INVALID_REQUEST


def test_states_and_the_start_of_the_last_error_outlast_the_leader():
    queue = Attached(ordered_by_key=True)
    queue.send(b"fails", b"behind", b"packed", key=b"k")
    queue.send(b"runs", b"waits")
    queue.receive(2, lease_ms=10**6)
    queue.settle(b"fails", "NACK", reason="x" + "é" * 999, delay_ms=60_000)
    queue.fail_over()
    first, *others = peek(queue).states
    assert (first.status, first.attempt, first.error) == ("retrying", 2, "x" + "é" * 99)
    assert first.next_try_ms == queue.clock.wall_ms() + 60_000
    assert [one.status for one in others[:3]] == ["blocked", "blocked", "running"]


@pytest.mark.sweep(quick=0)
def test_many_failing_jobs_stay_within_their_memory_and_store_few_errors(monkeypatch):
    monkeypatch.setattr(table, "STORED_ERRORS_MAX", 20)
    queue, count = Attached(), 500
    queue.send(*[b"job"] * count)
    tracemalloc.start()
    try:
        while queue.receive(1):
            queue.settle(b"job", "NACK", reason="\N{FIRE}" + "x" * 2000, delay_ms=10**6)
        queue.run(100)  # frees the cancelled timers
        gc.collect()  # garbage and Python's free lists would count or not, depending on the tests before
        assert tracemalloc.get_traced_memory()[0] < count * capacity.OPEN_MESSAGE_BYTES
    finally:
        tracemalloc.stop()
    assert sum(bool(one.error) for one in peek(queue).states) == count
    assert sum(b"xxx" in row for row in queue.log.state.open.values()) == 20


def test_a_selection_can_spare_what_has_begun_to_retry():
    queue = Attached(lease_ms=10**9, max_attempts=0)
    queue.send(b"0", b"1")
    queue.receive(1)
    queue.settle(b"0", "NACK", delay_ms=3_600_000)
    assert remove(queue, [0, 1], spare_retrying=True) == [1]
    assert remove(queue, [0, 1]) == [0]
