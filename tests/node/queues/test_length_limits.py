"""Which message a full queue drops or refuses."""

import pytest

from quorumlog.node.queues.requests import calls
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Queue

three_messages = pytest.mark.parametrize("limit", [{"max_length": 3}, {"max_bytes": 6}])


def accepted(queue):
    """How many of a burst it takes before any is committed."""
    return next(n for n in range(1000) if queue.dispatcher.refusal(queue.log.end + n, 1, [2], exact=True))


@three_messages
def test_the_oldest_of_the_lowest_priority_is_dropped_also_if_it_waits_for_a_retry(limit):
    queue = Queue(drop_head=True, max_priority=1, **limit)
    queue.send(b"h1", priority=b"1")
    queue.send(b"l1", b"l2")
    for value in reversed(queue.receive()):
        queue.settle(value, "NACK")
    queue.send(b"l3")
    queue.send(b"h2", b"h3", b"h4", priority=b"1")
    queue.run(5)
    assert [value for value, _ in queue.dead] == [b"l1", b"l2", b"l3", b"h1"]
    assert queue.receive() == [b"h2", b"h3", b"h4"]


@three_messages
def test_messages_behind_a_key_are_dropped_oldest_first_and_keep_their_order(limit):
    queue = Queue(drop_head=True, ordered_by_key=True, **limit)
    worker, got = queue.stream(1, 100)
    queue.send(b"a0", b"a1", b"a2", b"a3", b"a4", b"a5", key=b"a")
    assert ([value for value, _ in queue.dead], len(got)) == ([b"a1", b"a2"], 1)
    queue.dispatcher.workers.on_request(worker, pb.WorkRequest(acks=[0]))
    queue.run()
    assert [record.value for record in got] == [b"a0", b"a3"]


@pytest.mark.parametrize("delay_ms", [0, 1000])
def test_a_retry_that_overflows_before_its_commit_is_dead_lettered_once(delay_ms):
    queue, routed = Queue(drop_head=True, max_length=1), []
    queue.dispatcher.configure(queue.dispatcher.queue, lambda record, *_: routed.append(record.value))
    worker, _ = queue.stream(1, 1)
    queue.send(b"a", b"b")
    nack = pb.Settlement(lease=pb.Lease(leader_epoch=1, serial=1), action="NACK", delay_ms=delay_ms)
    queue.dispatcher.workers.on_request(worker, pb.WorkRequest(settlements=[nack]))
    queue.run()
    assert (routed, queue.receive()) == ([b"a"], [b"b"])


@three_messages
@pytest.mark.parametrize(("ordered", "expected"), [(False, 103), (True, 3)])
def test_a_burst_is_refused_only_beyond_what_workers_have_room_for(limit, ordered, expected):
    queue = Queue(ordered_by_key=ordered, **limit)
    worker, _ = queue.stream(1, 100)
    assert accepted(queue) == expected
    queue.dispatcher.workers.detach(worker)
    assert accepted(queue) == 3


@three_messages
def test_a_queue_full_of_retries_refuses_although_a_worker_is_idle(limit):
    queue = Queue(**limit)
    queue.send(b"aa", b"bb", b"cc")
    for value in queue.receive():
        queue.settle(value, "NACK")
    queue.stream(1, 100)
    assert accepted(queue) == 0
    queue.call(calls.purge)
    assert accepted(queue) == 103


def test_large_messages_are_not_dropped_while_their_worker_is_still_reading():
    queue = Queue(drop_head=True, max_length=1)
    _, got = queue.stream(1, 5)
    queue.send(*[bytes(600_000)] * 7)
    assert (len(got), len(queue.dead)) == (2, 1)
