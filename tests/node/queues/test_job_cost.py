"""A job costs the same in a large queue as in a small one. The measure is the number of lines that run."""

import random
import sys

import pytest

from quorumlog.node.queues import backlog, capacity, dispatcher, table, workers
from quorumlog.node.queues.replicated import state
from quorumlog.node.queues.requests import calls
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.node.util.lazy_heap import LazyHeap
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Queue

pytestmark = pytest.mark.slow


def lines_run(action):
    count, previous = 0, sys.gettrace()

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(previous)
    return count


def fill(queue, priorities):
    for priority in priorities:
        header = pb.Header(name="ql-priority", value=b"%d" % priority)
        queue.log.append(pb.Record(value=b"%d" % queue.log.end, headers=[header]), queue.clock.wall_ms())
    queue.send()


def do_jobs(queue):
    for _ in range(100):
        queue.settle(queue.receive(1)[0], "ACK")


def change_leader(queue):
    queue.run(2)
    (old := queue.dispatcher).close(pb.Error())
    queue.log.term += 1
    queue.dispatcher = dispatcher.Dispatcher(
        old.queue, queue.route, queue.log.state, queue.log, old.clock, queue.timers, random.Random(1)
    )
    queue.run()
    queue.run(3)


def with_priorities(count):
    queue = Queue(max_priority=255, ttl_ms=60_000)
    queue.log.commit = lambda update, done: (queue.log.state.apply(update), done())
    fill(queue, [number % count for number in range(100 + 10 * count)])
    return lines_run(lambda: do_jobs(queue))


def with_held_messages(count):
    queue = Queue()
    queue.send(*[b"x"] * (10 * count + 100))
    queue.stream(1, 10 * count)
    queue.run(2)
    stats_of(queue.dispatcher)
    return lines_run(lambda: (do_jobs(queue), [stats_of(queue.dispatcher) for _ in range(100)]))


def with_idle_workers(count):
    queue = Queue()
    for number in range(count):
        queue.stream(number + 1, 1000)
    for _ in range(count - 1):
        calls.receive(queue.dispatcher, pb.ReceiveRequest(max_wait_ms=60_000), lambda _: None)
    return lines_run(lambda: [(queue.send(b"x"), queue.call(calls.settle, [])) for _ in range(100)])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("cost", [with_priorities, with_held_messages, with_idle_workers])
def test_a_job_costs_the_same(cost):
    assert cost(250) < 1.2 * cost(1)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(5))
def test_priorities_keep_their_order_across_leaders(seed, monkeypatch):
    monkeypatch.setattr(backlog, "BLOCK_OFFSETS", 8)
    monkeypatch.setattr(state, "BLOCK_OFFSETS", 8)
    monkeypatch.setattr(dispatcher, "WINDOW_MAX", 2)
    rng, queue, waiting = random.Random(seed), Queue(max_priority=255), []
    for _ in range(40):
        priorities = rng.choices((0, 1, 7, 254, 255), k=rng.randrange(40))
        waiting += [(-priority, offset) for offset, priority in enumerate(priorities, queue.log.end)]
        waiting.sort()
        fill(queue, priorities)
        if rng.random() < 0.2:
            change_leader(queue)
        for _ in range(min(len(waiting), rng.randrange(40))):
            value = b"%d" % waiting.pop(0)[1]
            assert queue.receive(1) == [value]
            queue.settle(value, "ACK")
        assert queue.log.state.floor() <= min((offset for _, offset in waiting), default=queue.log.end)


def test_many_held_messages_return_in_small_updates_and_in_order(monkeypatch):
    for module, name in ((table, "REWRITTEN_MAX"), (workers, "HANDOVER_STEP_MAX"), (dispatcher, "STEP_MAX")):
        monkeypatch.setattr(module, name, 25 if module is workers else 10)
    queue, rows = Queue(), []
    fill(queue, [0] * 200)
    first, _ = queue.stream(1, 200)
    _, got = queue.stream(2, 200)
    commit = queue.log.commit
    queue.log.commit = lambda update, done: (rows.append((len(update.open_rows), len(got))), commit(update, done))
    queue.dispatcher.workers.detach(first)
    queue.run()
    assert (rows, [record.offset for record in got]) == ([(10, 0)] * 20, list(range(200)))
    change_leader(queue)
    assert [message.failures for message in queue.dispatcher.table.open.values()] == [1] * 200
    held = [pb.Lease(offset=offset, leader_epoch=1, serial=201 + offset, attempt=2) for offset in range(199)]
    queue.dispatcher.workers.attach(pb.WorkOpen(worker_id=2, held=held), lambda _: None)
    assert queue.receive() == [b"199"]


def test_a_release_that_overtakes_its_claim_frees_the_message(monkeypatch):
    monkeypatch.setattr(workers, "HANDOVER_STEP_MAX", 2)
    queue = Queue()
    fill(queue, [0] * 5)
    queue.stream(1, 5)
    change_leader(queue)
    held = [pb.Lease(offset=offset, leader_epoch=1, serial=1 + offset, attempt=1) for offset in range(5)]
    worker = queue.dispatcher.workers.attach(pb.WorkOpen(worker_id=1, held=held), lambda _: None)
    queue.dispatcher.workers.on_request(worker, pb.WorkRequest(settlements=[{"lease": held[4], "action": "RELEASE"}]))
    assert queue.receive() == [b"4"]


@pytest.mark.sweep(quick=0)
def test_a_new_message_passes_more_than_a_hundred_thousand_held_ones():
    queue = Queue(capacity.NodeUsage(open_bytes_max=128 << 20))
    queue.send(*[b""] * 110_000, b"now")
    queue.stream(1, 110_000)
    assert queue.receive() == [b"now"]


def test_a_lazy_heap_agrees_with_min():
    rng, heap, numbers = random.Random(1), LazyHeap(), set()
    for _ in range(500):
        for number in rng.sample(range(1000), rng.choice((0, 3, 300))):
            numbers.add(number)
            heap.push(number)
        numbers -= set(rng.sample(range(1000), rng.choice((0, 100, 1000))))
        assert heap.first(numbers, numbers.__contains__) == min(numbers, default=None)
