"""A fair queue with every other setting, while commits and reads are slow, leaders change and memory is short."""

import random
from collections import Counter, defaultdict
from math import inf

import pytest

from quorumlog.node.queues import backlog, removals
from quorumlog.node.queues.capacity import NodeUsage
from quorumlog.node.queues.fair import lanes, opener
from quorumlog.node.queues.replicated import packing, removed, state
from quorumlog.node.queues.requests import calls
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Attached, Stream

ORDERS = (
    {},
    {"ordered_by_key": True},
    {"ordered_by_key": True, "coalesce": True},
    {"max_priority": 2},
    {"max_priority": 1, "quorum_priorities": True},
)
SETTINGS = (
    {"rate": "50/s"},
    {"max_running": 5},
    {"ttl_ms": 4000},
    {"max_length": 50, "drop_head": True},
    {"max_attempts": 2},
    {"tags": ["eu"]},
)
PREFETCH = 6
STEP_SECONDS = 0.0625
WHOLE_QUEUE = object()


@pytest.fixture(autouse=True)
def small(monkeypatch):
    """Short logs get many blocks, and fill the memory for turns unless the node has some to spare."""
    for module in (backlog, removals, state):
        monkeypatch.setattr(module, "BLOCK_OFFSETS", 4)
    monkeypatch.setattr(removed, "BITMAP_OFFSETS", 4)
    monkeypatch.setattr(packing, "PACKED_MAX", 3)
    monkeypatch.setattr(opener, "AHEAD_MIN", 4)
    monkeypatch.setattr(lanes, "RESERVED_BYTES", 1500)


class History:
    """Two workers and an operator do random things. Each job's value is its offset."""

    def __init__(self, rng):
        self.rng = rng
        self.usage = NodeUsage(kept_bytes_max=rng.choice((0, 1 << 20)))
        if rng.random() < 0.4:
            self.usage.lane_bytes_max = 0
        if rng.random() < 0.2:
            self.usage.open_max = 0
            self.usage.open_reserved = 20
        policy = {"lease_ms": 10**9, "max_attempts": 0, "backoff_max_ms": 1000} | rng.choice(ORDERS)
        for setting in rng.sample(SETTINGS, rng.randrange(3)):
            policy |= setting
        self.queue = Attached(self.usage, fair_by_key=True, max_running_per_key=rng.choice((0, 1, 3)), **policy)
        self.policy = self.queue.definition.policy
        self.keys = [None, *(b"%d" % number for number in range(rng.choice((2, 5, 40))))]
        self.key_of = {}
        """By offset, for each job of the queue."""
        self.delivered = {}
        """By offset: the end of the log at the job's latest delivery."""
        self.excused = set()
        """The jobs that were acked, or that a purge or an ack of their key may have dropped."""
        self.dying = set()
        """The jobs that may have failed for good. They free their key before their dead letter is stored."""
        self.paused_until = defaultdict(float)
        """By key, or for WHOLE_QUEUE."""
        self.workers = [Stream(self.queue, number, self.on_job, fills=rng.random() < 0.5) for number in (1, 2)]

    def on_job(self, record, redelivered):
        offset = record.offset
        key = self.key_of[offset]
        held = [one for worker in self.workers for one in worker.held]
        assert record.value == b"%d" % offset
        assert held.count(offset) == 1
        assert not any(offset in worker.acked for worker in self.workers)
        assert redelivered or offset not in self.delivered
        assert self.queue.clock.now() >= max(self.paused_until[key], self.paused_until[WHOLE_QUEUE])
        assert len(held) <= (self.policy.max_running or inf)
        if key is not None:
            limit = 1 if self.policy.ordered_by_key else self.policy.max_running_per_key or inf
            assert Counter(map(self.key_of.get, held))[key] <= limit
        if key is not None and self.policy.ordered_by_key and not (self.policy.ttl_ms or self.policy.max_length):
            assert all(self.key_of[one] != key for one in self.unfinished() - self.dying if one < offset)
        self.delivered[offset] = self.queue.log.end

    def unfinished(self):
        return self.key_of.keys() - self.excused - {int(value) for value, _ in self.queue.dead}

    def send(self):
        key = self.rng.choice(self.keys)
        tag = self.rng.choice((b"eu", b"eu", b"us"))
        offsets = range(self.queue.log.end, self.queue.log.end + self.rng.choice((1, 1, 3, 30)))
        if tag == b"eu" or not self.policy.tags:
            self.key_of |= dict.fromkeys(offsets, key)
        priority = self.rng.choice((b"0", b"1", b"9"))
        self.queue.send(*(b"%d" % offset for offset in offsets), key=key, tag=tag, priority=priority)

    def ack(self, worker, offsets):
        self.excused.update(offsets)
        for offset in offsets if self.policy.coalesce else ():
            if (key := self.key_of[offset]) is not None:
                self.excused.update(one for one in range(self.delivered[offset]) if self.key_of.get(one) == key)
        worker.settle(offsets, "ACK")

    def work(self):
        worker = self.rng.choice(self.workers)
        offsets = [offset for offset in worker.held if self.rng.random() < 0.6]
        if offsets and self.rng.random() < 0.7:
            self.ack(worker, offsets)
        elif offsets:
            self.give_back(worker, offsets[0])
        worker.ask(PREFETCH - worker.credit - len(worker.held))

    def give_back(self, worker, offset):
        action = self.rng.choice(("NACK", "RELEASE", "REJECT", "POSTPONE"))
        if action == "REJECT" or (action == "NACK" and self.policy.max_attempts):
            self.dying.add(offset)
        pause = None
        if action == "POSTPONE":
            pause = self.rng.choice(("PAUSE_KEY", "PAUSE_KEY", "PAUSE_QUEUE"))
            paused = self.key_of[offset] if pause == "PAUSE_KEY" else WHOLE_QUEUE
            self.paused_until[paused] = self.queue.clock.now() + 0.499  # the queue counts whole milliseconds
        worker.settle([offset], action, delay_ms=500, pause=pause)

    def hold_commits(self):
        if self.queue.log.held is None:
            self.queue.log.held = []

    def hold_reads(self):
        self.queue.log.reads_max = self.queue.log.reads + self.rng.randrange(20)

    def catch_up(self):
        self.queue.log.reads_max = inf
        self.queue.log.commit_held()
        self.queue.send()  # nothing, but it wakes the dispatcher

    def fail_over(self):
        """One worker comes back sooner than the other."""
        self.queue.log.reads_max = inf
        self.queue.fail_over()
        for worker in self.rng.sample(self.workers, 2):
            worker.connect()
            self.queue.run(0.25)

    def alter(self):
        is_fair = not self.policy.fair_by_key or self.rng.random() < 0.6
        self.queue.alter(fair_by_key=is_fair, max_running_per_key=self.rng.choice((0, 1, 3)) if is_fair else 0)

    def purge(self):
        self.excused |= self.key_of.keys() - {offset for worker in self.workers for offset in worker.held}
        calls.purge(self.queue.dispatcher, lambda _: None)

    def redrive(self):
        """Make the original of the latest dead letter wait again."""
        self.catch_up()
        if not self.queue.dead:
            return
        value, _ = self.queue.dead[-1]
        letters = len(self.queue.dead)
        self.delivered.pop(int(value), None)
        self.queue.log.restored_end = self.queue.log.end  # the records here have no leader epoch
        reopen = pb.Settlement(action="REOPEN", lease={"offset": int(value), "leader_epoch": 1})
        response = self.queue.call(calls.settle, [reopen])
        if not (response.refused or response.HasField("error")):
            self.queue.dead[:letters] = [letter for letter in self.queue.dead[:letters] if letter[0] != value]

    def trim(self):
        self.queue.trim(max(self.queue.log.start, self.queue.log.state.floor()))

    def check_peek(self):
        self.catch_up()
        peeked = self.queue.call(calls.peek, pb.PeekQueueRequest(max_messages=2000)).deliveries.records
        assert self.unfinished() <= {record.offset for record in peeked} <= self.key_of.keys()

    def step(self):
        weights = {
            self.send: 12,
            self.work: 45,
            self.hold_commits: 8,
            self.hold_reads: 4,
            self.catch_up: 20,
            self.fail_over: 3,
            self.alter: 3,
            self.redrive: 2,
            self.trim: 3,
            self.check_peek: 1,
            self.purge: 0.5,
        }
        (action,) = self.rng.choices(list(weights), weights.values())
        action()
        self.queue.run(STEP_SECONDS)

    def drain(self):
        """Ack all that comes, until nothing has come for three seconds."""
        self.catch_up()
        idle_steps = 0
        while idle_steps < 12:
            idle_steps = 0 if any(worker.held for worker in self.workers) else idle_steps + 1
            for worker in self.workers:
                if worker.held:
                    self.ack(worker, list(worker.held))
                worker.ask(PREFETCH - worker.credit)
            self.queue.run(0.25)


@pytest.mark.sweep(quick=16)
@pytest.mark.parametrize("seed", range(300))
def test_no_job_is_lost_or_left_behind_and_limits_and_pauses_hold(seed):
    history = History(random.Random(seed))
    for _ in range(200):
        history.step()
    history.drain()
    queue = history.queue
    assert not history.unfinished()
    assert queue.log.state.floor() == queue.log.end
    queue.alter(fair_by_key=False, max_running_per_key=0)
    assert history.usage.lane_bytes == 0
