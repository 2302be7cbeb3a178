"""What the leader of a fair queue keeps in memory, and how it reads the backlog."""

import random
from collections import Counter

import pytest

from dev.bench import queue_on_entries
from quorumlog.common.queues.key_hashes import key_hash_of
from quorumlog.node.broker.queues import cache
from quorumlog.node.queues import backlog, removals, scanner
from quorumlog.node.queues.capacity import NodeUsage
from quorumlog.node.queues.fair import opener, turns
from quorumlog.node.queues.replicated import removed, state
from quorumlog.node.queues.requests import calls
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Attached, Queue


def fill(queue, key, count, **options):
    """Send jobs whose values are their offsets."""
    queue.send(*(b"%d" % offset for offset in range(queue.log.end, queue.log.end + count)), key=key, **options)


def append(queue, keys):
    """Let jobs arrive together, without running the dispatcher."""
    for key in keys:
        queue.log.append(pb.Record(key=key, value=b"%d" % queue.log.end), queue.clock.wall_ms())
    queue.dispatcher.wake()


def keys_of(queue, values):
    return [queue.log.read(int(value))[0].key for value in values]


def check_counts(queue, leased):
    """The keys' counts agree with a peek."""
    records = queue.call(calls.peek, pb.PeekQueueRequest(max_messages=2000)).deliveries.records
    busiest = queue.dispatcher.turns.busiest(100)
    waiting = Counter(key_hash_of(record) for record in records if record.value not in leased)
    assert busiest.is_complete
    assert {one.key_hash: one.waiting for one in busiest.most_waiting} == waiting
    assert [one.waiting for one in queue.dispatcher.turns.busiest(3).most_waiting] == [
        count for _, count in waiting.most_common(3)
    ]
    assert {one.key_hash: one.running for one in busiest.most_running} == Counter(leased.values())
    assert all(key_hash_of(queue.log.read(one.offset)[0]) == one.key_hash for one in busiest.most_waiting)


@pytest.mark.sweep(quick=12)
@pytest.mark.parametrize("seed", range(200))
def test_the_counts_of_keys_stay_exact_and_memory_is_given_back(seed, monkeypatch):
    for module in (backlog, removals, state):
        monkeypatch.setattr(module, "BLOCK_OFFSETS", 4)
    monkeypatch.setattr(removed, "BITMAP_OFFSETS", 4)
    monkeypatch.setattr(opener, "AHEAD_MIN", 4)
    rng = random.Random(seed)
    usage = NodeUsage()
    policy = rng.choice(({}, {"max_priority": 2}, {"ttl_ms": 3000}, {"max_length": 30, "drop_head": True}))
    queue = Attached(usage, fair_by_key=True, follows_retention=True, lease_ms=10**9, max_attempts=0, **policy)
    log = queue.log
    keys = [None, b"", *(b"%d" % number for number in range(rng.choice((1, 12))))]
    leased = {}
    for _ in range(60):
        action = rng.choice(("send", "send", "receive", "receive", "settle", "remove", "trim", "compact", "other"))
        if action == "send":
            fill(queue, rng.choice(keys), rng.choice((1, 9)), priority=b"%d" % rng.randrange(3))
        elif action == "receive":
            leased |= {value: key_hash_of(log.read(int(value))[0]) for value in queue.receive(rng.choice((1, 7)))}
        elif action == "settle":
            while leased:
                queue.settle(leased.popitem()[0], rng.choice(("ACK", "ACK", "RELEASE")))
        elif action == "remove":
            messages = filter(None, map(queue.dispatcher.backlogs.message_at, range(log.start, log.end)))
            queue.dispatcher.table.remove([message for message in messages if rng.random() < 0.2])
        elif action == "trim":
            queue.trim(min(log.end, log.start + rng.randrange(8)))
        elif action == "compact":
            log.remove(offset for offset in range(log.end) if rng.random() < 0.1)
            log.passes += 1
            log.compacted_end = log.end
        elif rng.random() < 0.2:
            queue.call(calls.purge)
        elif not leased:
            queue.alter(fair_by_key=False)
            queue.alter(fair_by_key=True)
        queue.send()  # nothing, but it wakes the dispatcher
        queue.run(0.25)
        check_counts(queue, leased)
    while values := queue.receive(50):
        for value in values:
            queue.settle(value, "ACK")
    assert usage.lane_bytes == 0


@pytest.mark.parametrize("fails_over", [False, True])
def test_jobs_that_were_open_before_the_queue_became_fair_count_for_their_key(fails_over):
    queue = Attached(lease_ms=10**9)
    fill(queue, b"a", 4)
    fill(queue, b"b", 2)
    running, *others = queue.receive(4, lease_ms=10**6)
    for value in others:
        queue.settle(value, "NACK", delay_ms=5000)
    queue.alter(fair_by_key=True, max_running_per_key=1)
    if fails_over:
        queue.fail_over()
    queue.run(6)
    assert keys_of(queue, queue.receive()) == [b"b"]
    queue.settle(running, "ACK")
    assert keys_of(queue, queue.receive()) == [b"a"]


@pytest.mark.parametrize("ordered", [False, True])
def test_an_empty_key_is_a_key(ordered):
    queue = Attached(fair_by_key=True, max_running_per_key=1, ordered_by_key=ordered)
    fill(queue, b"", 3)
    fill(queue, None, 3)
    assert sorted(queue.receive()) == [b"0", b"3", b"4", b"5"]


def test_a_job_that_died_ahead_of_the_cursor_is_reopened_after_the_queue_stopped_being_fair():
    queue = Attached(fair_by_key=True)
    fill(queue, b"a", 100)
    fill(queue, b"b", 2)
    assert queue.receive(4) == [b"0", b"100", b"1", b"101"]
    queue.settle(b"100", "REJECT")
    for value in (b"0", b"1", b"101"):
        queue.settle(value, "ACK")
    queue.alter(fair_by_key=False)
    queue.fail_over()
    queue.log.restored_end = queue.log.end  # the records here have no leader epoch
    assert not queue.settle(b"100", "REOPEN").refused
    peeked = queue.call(calls.peek, pb.PeekQueueRequest(max_messages=200)).deliveries.records
    assert [record.offset for record in peeked] == list(range(2, 101))
    assert sorted(map(int, queue.receive(200) + queue.receive(200))) == list(range(2, 101))


def test_jobs_without_time_to_live_reach_idle_workers_although_they_need_a_commit():
    queue = Attached(fair_by_key=True, ttl_ms=0)
    _, got = queue.stream(1, credit=4)
    append(queue, [b"a", b"a", b"a", b"b"])
    queue.run()
    assert ([record.key for record in got], queue.dead) == ([b"a", b"b", b"a", b"a"], [])


def test_the_first_deliveries_wait_for_the_listing_of_a_small_backlog_only(monkeypatch):
    def first_keys():
        queue = Attached()
        fill(queue, b"a", 1000)
        fill(queue, b"b", 1)
        queue.definition.policy.fair_by_key = True
        queue.dispatcher.configure(queue.definition, queue.route)
        return keys_of(queue, queue.receive(2))

    monkeypatch.setattr(scanner, "INDEX_PIECES_MAX", 1)
    assert first_keys() == [b"a", b"b"]
    monkeypatch.setattr(turns, "SMALL_BACKLOG", 500)
    assert first_keys() == [b"a", b"a"]


def test_listings_take_turns_and_rest_and_none_waits_for_a_queue_that_is_gone(monkeypatch):
    usage = NodeUsage()
    queues = [Attached(usage) for _ in range(3)]
    clock = queues[0].clock
    for queue in queues:
        fill(queue, b"a", 2000)
        queue.clock = clock
        queue.fail_over()

        def slow_read(*arguments, read_run=queue.log.read_run):
            clock.advance(scanner.INDEX_STEP_SECONDS)
            return read_run(*arguments)

        monkeypatch.setattr(queue.log, "read_run", slow_read)
    for queue in queues:
        queue.alter(fair_by_key=True)
    assert [queue.dispatcher.turns.busiest(1).most_waiting != [] for queue in queues] == [True, False, False]
    queues[0].dispatcher.close(pb.Error(code=pb.NOT_LEADER))
    queues[1].alter(fair_by_key=False)
    for _ in range(50):
        queues[2].run(0.1)
    assert queues[2].dispatcher.turns.busiest(1).is_complete


def test_on_a_busy_node_the_listing_gets_up_to_half_as_much_time_as_the_other_work(monkeypatch):
    queue = Attached()
    fill(queue, b"a", 4000)
    other_seconds = 16 * scanner.INDEX_STEP_SECONDS

    def slow_read(*arguments, read_run=queue.log.read_run):
        queue.clock.advance(scanner.INDEX_STEP_SECONDS)
        return read_run(*arguments)

    monkeypatch.setattr(queue.log, "read_run", slow_read)
    queue.alter(fair_by_key=True)
    for _ in range(3):
        began = queue.clock.now() + other_seconds
        queue.run(other_seconds)
        assert other_seconds / 4 < queue.clock.now() - began < other_seconds * 0.6


@pytest.mark.slow
def test_keys_of_unequal_size_are_drained_in_few_passes_over_the_log(monkeypatch):
    monkeypatch.setattr(cache, "CACHE_BYTES_MAX", 200_000)
    monkeypatch.setattr(queue_on_entries, "KEPT_BYTES", 600_000)
    keys = [b"%d" % number for number in range(800)]
    sent = random.Random(1).choices(keys, weights=[1 / rank for rank in range(1, 801)], k=12_000)
    queue = queue_on_entries.Queue()
    queue.append(sent)
    queue.run()
    queue.dispatcher.queue.policy.fair_by_key = True
    queue.dispatcher.configure(queue.dispatcher.queue, None)
    queue.run()
    got = []
    queue.on_records = got.extend
    queue.log.read_bytes = 0
    queue.work_until(len(sent))
    assert sorted((record.offset, record.key) for record in got) == list(enumerate(sent))
    assert {record.key for record in got[: len(set(sent))]} == set(sent)
    assert queue.log.read_bytes < 40 * len(sent) * len(queue_on_entries.VALUE)
    assert (queue.usage.lane_bytes, queue.usage.kept.size_bytes) == (0, 0)


def test_large_jobs_that_share_a_batch_share_its_read(monkeypatch):
    monkeypatch.setattr(cache, "CACHE_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(queue_on_entries, "VALUE", bytes(20_000))
    monkeypatch.setattr(queue_on_entries, "BATCH_RECORDS", 20)
    monkeypatch.setattr(queue_on_entries, "SLOTS", 4)
    sent = [b"%d" % (offset // 20) for offset in range(400)]
    queue = queue_on_entries.Queue(fair_by_key=True)
    queue.append(sent)
    queue.run()
    queue.log.read_bytes = 0
    queue.work_until(len(sent))
    assert queue.log.read_bytes < 4 * len(sent) * len(queue_on_entries.VALUE)


def test_the_nodes_budget_counts_the_jobs_that_join_a_waiting_key():
    usage = NodeUsage()
    queue = Queue(usage, fair_by_key=True)
    fill(queue, b"a", 1)
    before = usage.lane_bytes
    fill(queue, b"a", 1000)
    assert usage.lane_bytes - before == 8000
