"""What a settlement's pause holds back on one partition, and for how long."""

import random

import pytest

from quorumlog.common.queues.key_hashes import NO_KEY, hash_of_key
from quorumlog.node.queues.pauses import current
from quorumlog.node.queues.pauses.spread import Spread
from quorumlog.node.queues.requests import calls
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Attached

KINDS = [{}, {"fair_by_key": True}, {"ordered_by_key": True}, {"fair_by_key": True, "ordered_by_key": True}]


def paused(key=b"a", pause="PAUSE_KEY", **policy):
    """A queue whose first job has paused its key for a minute."""
    queue = Attached(**policy)
    queue.send(b"first", key=key)
    queue.receive()
    queue.settle(b"first", "POSTPONE", delay_ms=60_000, pause=pause)
    return queue


def drain(queue):
    done = []
    while values := queue.receive():
        done += values
        for value in values:
            queue.settle(value, "ACK")
    return done


@pytest.mark.parametrize("policy", KINDS)
@pytest.mark.parametrize("key", [b"a", b"", None])
def test_a_key_waits_through_a_purge_and_a_leader_change_while_others_go_on(policy, key):
    queue = paused(key, **policy)
    queue.call(calls.purge)
    queue.fail_over()
    others = [other for other in (b"a", b"", None) if other != key]
    for number in range(3):
        queue.send(b"same %d" % number, key=key)
        queue.send(*[b"other %d %d" % (number, copy) for copy in range(3)], key=others[number % 2])
    assert [value[:5] for value in drain(queue)] == [b"other"] * 9
    assert [one.key_hash for one in queue.dispatcher.pauses.of_keys()] == [NO_KEY if key is None else hash_of_key(key)]
    queue.run(59)
    assert drain(queue) == []
    queue.run(1)
    assert drain(queue) == [b"same 0", b"same 1", b"same 2"]
    assert not queue.log.state.pauses


def test_a_pause_stays_when_its_job_overflows():
    queue = paused(pause="PAUSE_QUEUE", max_length=1, drop_head=True)
    queue.send(b"second")
    assert queue.dead == [(b"first", "overflow")]
    assert (drain(queue), queue.available(), stats_of(queue.dispatcher).limited_by) == ([], 0, "paused")
    queue.run(60)
    assert drain(queue) == [b"second"]


def test_a_worker_that_has_lost_its_lease_still_pauses_and_a_shorter_pause_ends_nothing():
    queue = Attached(lease_ms=1000)
    queue.send(b"1", b"2", key=b"a")
    queue.receive()
    queue.run(2)
    queue.settle(b"1", "POSTPONE", delay_ms=60_000, pause="PAUSE_KEY")
    queue.settle(b"2", "POSTPONE", delay_ms=1000, pause="PAUSE_KEY")
    queue.run(59)
    assert drain(queue) == []
    queue.run(1)
    assert drain(queue) == [b"1", b"2"]


def test_nothing_is_delivered_or_confirmed_until_the_key_is_read():
    queue = Attached()
    queue.send(b"1", b"2", key=b"a")
    queue.receive(1)
    queue.log.reads_max = 0
    replies = []
    settlement = pb.Settlement(lease=queue.leases[b"1"], action="POSTPONE", delay_ms=60_000, pause="PAUSE_KEY")
    calls.settle(queue.dispatcher, [settlement], replies.append)
    queue.run(5)
    assert (replies, queue.available()) == ([], 0)
    queue.log.reads_max = float("inf")
    queue.send(b"3", key=b"b")
    assert len(replies) == 1
    queue.fail_over()
    assert drain(queue) == [b"3"]


def test_a_worker_that_comes_back_hears_of_the_pauses_that_it_has_missed():
    queue = paused()
    queue.send(b"other", key=b"b")
    queue.receive()
    queue.leases[b"other"].attempt = 1
    queue.run(1)
    queue.fail_over()
    responses = []
    queue.dispatcher.workers.attach(pb.WorkOpen(worker_id=1, held=[queue.leases[b"other"]]), responses.append)
    assert responses[0].paused_keys == [hash_of_key(b"a")]


@pytest.mark.parametrize("policy", KINDS[:2])
def test_resuming_ends_pauses_and_their_delays_but_no_other_delay(policy):
    queue = Attached(**policy)
    for value in (b"a1", b"a2", b"b1", b"c1"):
        queue.send(value, key=value[:1])
    for value in [queue.receive(1)[0] for _ in range(4)]:
        queue.settle(value, "POSTPONE", delay_ms=60_000, pause=None if value == b"c1" else "PAUSE_KEY")
        queue.run(1)
    queue.send(b"a3", key=b"a")
    assert drain(queue) == []
    queue.run(2)
    queue.fail_over()
    assert queue.call(calls.resume, pb.ResumeQueueRequest(key_hash=hash_of_key(b"a"))).key_hashes == [hash_of_key(b"a")]
    assert drain(queue) == [b"a1", b"a2", b"a3"]
    assert len(queue.call(calls.resume, pb.ResumeQueueRequest()).key_hashes) == 1
    assert not queue.log.state.pauses
    assert drain(queue) == [b"b1"]


def test_beyond_the_limit_of_paused_keys_the_queue_pauses(monkeypatch):
    monkeypatch.setattr(current, "KEYS_MAX", 1)
    queue = paused()
    queue.send(b"b", key=b"b")
    queue.send(b"c", key=b"c")
    queue.settle(queue.receive(1)[0], "POSTPONE", delay_ms=5000, pause="PAUSE_KEY")
    assert drain(queue) == []
    queue.run(5)
    assert drain(queue) == [b"b", b"c"]


@pytest.mark.parametrize("wrong", [{"action": "NACK", "delay_ms": 5}, {"action": "POSTPONE"}])
def test_a_pause_without_an_end_is_refused(wrong):
    queue = Attached()
    queue.send(b"1")
    queue.receive()
    assert queue.settle(b"1", pause="PAUSE_KEY", **wrong).error.code == pb.INVALID_REQUEST
    assert stats_of(queue.dispatcher).leased == 1


class FlakyPartitions:
    def __init__(self):
        self.stored = [{}, {}]
        self.requests = []

    def count(self):
        return len(self.stored)

    def tell(self, partition, pauses, done):
        self.requests.append((partition, pauses, done))

    def answer(self, position, *, commits):
        partition, pauses, done = self.requests.pop(position)
        for pause in pauses if commits else ():
            self.stored[partition][pause.key_hash] = pause.ends_ms
        done(commits)


@pytest.mark.parametrize("seed", range(10))
def test_every_partition_gets_the_latest_pauses_despite_failures_and_new_leaders(seed):
    rng = random.Random(seed)
    partitions = FlakyPartitions()
    pauses = {}
    spread = Spread(partitions, 0, pauses, lambda: None)
    for step in range(1, 200):
        choice = rng.random()
        key = rng.randrange(8)
        if choice < 0.4:
            pauses[key] = pb.QueuePause(key_hash=key, ends_ms=step)
            spread.add(key)
        elif choice < 0.5:
            pauses.pop(key, None)
        elif choice < 0.52:
            partitions.stored.append({})
        elif choice < 0.55:
            partitions.requests.clear()
            spread = Spread(partitions, 0, pauses, lambda: None)
        elif partitions.requests:
            partitions.answer(rng.randrange(len(partitions.requests)), commits=rng.random() < 0.6)
        spread.run()
    while not spread.is_done:
        partitions.answer(0, commits=True)
        spread.run()
    for stored in partitions.stored[1:]:
        assert {key: pause.ends_ms for key, pause in pauses.items()}.items() <= stored.items()
