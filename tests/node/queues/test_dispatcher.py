"""The rules of a queue, on a log in memory and a manual clock."""

import pytest

from quorumlog.chaos.sim.checks.work_queues import broken_by_dispatcher
from quorumlog.node.queues import capacity
from quorumlog.node.queues.requests import calls
from quorumlog.node.queues.requests.redrive import RedriveStep
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Queue


def test_backoff_doubles_up_to_its_limit_and_then_the_message_dies():
    queue = Queue(max_attempts=4, backoff_max_ms=3000)
    queue.send(b"a")
    for shortest, longest in ((1, 1.25), (2, 2.5), (3, 3), (0.1, 1)):
        assert queue.receive() == [b"a"]
        queue.settle(b"a", "NACK")
        queue.run(shortest - 0.01)
        assert queue.receive() == []
        queue.run(longest - shortest + 0.02)
    assert queue.dead == [(b"a", "max_attempts")]


def test_an_immediate_requeue_keeps_its_place_without_limit():
    queue = Queue(max_attempts=0, backoff_min_ms=0)
    queue.send(b"a", b"b")
    for _ in range(100):
        assert queue.receive(1) == [b"a"]
        queue.settle(b"a", "NACK")


def test_after_its_lease_only_an_ack_counts():
    queue = Queue()
    queue.send(b"a", b"b")
    queue.receive()
    queue.run(20)
    queue.settle(b"a", "RENEW")
    queue.run(20)
    stats = stats_of(queue.dispatcher)
    assert (stats.ready, stats.leased, stats.oldest_age_ms) == (1, 1, 40_000)
    assert queue.settle(b"b", "REJECT").refused == queue.settle(b"b", "ACK").refused == [1]
    assert (queue.receive(), queue.dead) == ([], [])
    assert queue.settle(b"a", 99).error.code == pb.UNSUPPORTED_VERSION
    assert queue.settle(b"a", "NACK", delay_ms=1 << 63).error.code == pb.INVALID_REQUEST


def test_streams_take_turns_and_a_silent_one_gets_no_more():
    queue = Queue()
    (first, one), (_, two) = queue.stream(1, 10), queue.stream(2, 10)
    queue.send(b"a", b"b", b"c")
    assert (len(one), len(two)) == (2, 1)
    queue.dispatcher.workers.detach(first)
    queue.run()
    queue.run(31)
    assert (len(two), queue.receive()) == (3, [b"a", b"b", b"c"])


def test_a_stream_that_is_not_read_gets_no_more():
    queue = Queue()
    queue.send(*[bytes(600_000)] * 5)
    worker, got = queue.stream(1, 10)
    assert len(got) == 2
    queue.dispatcher.workers.on_written(worker)
    queue.run()
    assert len(got) == 4


def test_a_failing_key_blocks_only_itself():
    queue = Queue(ordered_by_key=True)
    queue.send(b"a1", b"a2", key=b"a")
    queue.send(b"b1", key=b"b")
    queue.send(b"x", b"y")
    assert queue.receive() == [b"a1", b"b1", b"x", b"y"]
    queue.settle(b"a1", "NACK", delay_ms=0)
    assert queue.receive() == [b"a1"]
    queue.settle(b"a1", "REJECT")
    assert queue.receive() == [b"a2"]


def test_malformed_options_are_ignored_and_priorities_are_capped():
    queue = Queue(max_priority=2)
    queue.send(b"bad", priority=b"-1", ttl_ms=b"9" * 5000)
    queue.send(b"top", priority=b"2")
    queue.send(b"above", priority=b"200")
    assert queue.receive() == [b"top", b"above", b"bad"]


def test_messages_expire_at_the_head_and_on_delivery():
    queue = Queue(ttl_ms=5000)
    queue.send(b"a")
    queue.send(b"short", ttl_ms=b"10")
    queue.send(b"b", b"c", ttl_ms=b"99999")
    queue.run(1)
    assert queue.receive(2) == [b"a", b"b"]
    queue.run(5)
    assert queue.dead == [(b"short", "expired"), (b"c", "expired")]


@pytest.mark.parametrize("limit", [{"max_length": 2}, {"max_bytes": 4}])
def test_a_full_queue_drops_its_head_or_refuses(limit):
    queue = Queue(drop_head=True, **limit)
    queue.send(b"aa", b"bb", b"cc")
    assert (queue.dead, queue.receive()) == ([(b"aa", "overflow")], [b"bb", b"cc"])
    queue = Queue(**limit)
    queue.send(b"aa")
    assert queue.dispatcher.refusal(1, 1, [2], exact=False) is None
    assert queue.dispatcher.refusal(2, 1, [2], exact=False).code == pb.QUEUE_FULL  # the uncommitted one counts


def test_a_backlog_stores_no_rows_and_too_many_open_messages_pause_it(monkeypatch):
    monkeypatch.setattr(capacity, "OPEN_MAX", 3)
    queue = Queue()
    queue.send(*[b"x"] * 5000)
    assert len(queue.receive()) == 3
    queue.run(2)
    assert queue.log.state.stored().ByteSize() < 300
    assert "new messages wait" in stats_of(queue.dispatcher).problem
    assert queue.call(calls.purge).purged == 4997
    assert len(queue.call(calls.peek, pb.PeekQueueRequest(max_messages=10)).deliveries.records) == 3


def test_queues_share_the_open_messages_of_a_node_and_each_keeps_a_reserve(monkeypatch):
    monkeypatch.setattr(capacity, "OPEN_RESERVED", 2)
    usage = capacity.NodeUsage(open_bytes_max=6 * capacity.OPEN_MESSAGE_BYTES)
    first, second = Queue(usage), Queue(usage)
    for queue, share in ((first, 6), (second, 2)):
        queue.send(*[b"x"] * 10)
        assert len(queue.receive()) == share
    assert "8 in all queues" in stats_of(second.dispatcher).problem
    first.dispatcher.close(pb.Error())
    assert len(second.receive()) == 4


@pytest.mark.parametrize("fault", ["stale holder", "no holder", "not listed"])
def test_the_simulator_catches_a_message_that_disagrees_with_its_holder(fault):
    queue = Queue()
    queue.send(b"leased", b"delayed")
    queue.receive()
    queue.settle(b"delayed", "NACK")
    leased, delayed = queue.dispatcher.table.open.values()
    assert not list(broken_by_dispatcher(queue.dispatcher))
    if fault == "stale holder":
        delayed.holder = leased.holder
    elif fault == "no holder":
        leased.holder = None
    else:
        leased.holder.held.clear()
    (broken,) = broken_by_dispatcher(queue.dispatcher)
    assert "holder" in broken


def test_the_simulator_allows_a_redrive_to_lease_without_a_holder():
    queue = Queue()
    queue.send(b"letter")
    moving = []
    RedriveStep(queue.dispatcher, pb.RedriveQueueRequest(single=True), moving.extend, lambda _: None).start()
    queue.run()
    assert len(moving) == stats_of(queue.dispatcher).leased == 1
    assert not list(broken_by_dispatcher(queue.dispatcher))
