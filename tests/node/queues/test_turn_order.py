"""The order of a fair queue's deliveries, against a model."""

import random
from collections import Counter, defaultdict
from dataclasses import dataclass
from math import inf

import pytest

from quorumlog.node.queues.requests import calls
from tests.node.queues.rig import Attached, Stream

OVERTAKES_MAX = 2
"""A key may end one round and begin the next. Then every equal key has had its turn."""
WHOLE_QUEUE = object()


@dataclass
class Job:
    offset: int
    key: bytes | None
    priority: int
    running: bool = False
    due: float = 0
    """When its delay ends."""


class Model:
    """Says which jobs may go next. It reads the queue's settings and clock, and nothing else of it."""

    def __init__(self, queue):
        self.jobs = {}
        """By offset: the unsettled jobs."""
        self.paused_until = defaultdict(float)
        """By key, or for WHOLE_QUEUE."""
        self.overtakes = defaultdict(Counter)
        """By priority and key: how many jobs each equal key has got since this one's last turn."""
        self._policy = queue.definition.policy
        self._clock = queue.clock

    def running(self):
        return Counter(job.key for job in self.jobs.values() if job.running)

    def deliverable(self):
        """The oldest job of each key and priority that nothing holds back."""
        policy = self._policy
        now = self._clock.now()
        running = self.running()
        running_max = policy.max_running if policy.HasField("max_running") else inf
        if now < self.paused_until[WHOLE_QUEUE] or running.total() >= running_max:
            return []
        oldest = {}
        seen_keys = set()
        for job in self.jobs.values():
            is_behind = policy.ordered_by_key and job.key is not None and job.key in seen_keys
            seen_keys.add(job.key)
            at_limit = job.key is not None and 0 < policy.max_running_per_key <= running[job.key]
            if not (job.running or is_behind or at_limit or now < max(job.due, self.paused_until[job.key])):
                oldest.setdefault((job.priority, job.key), job)
        return list(oldest.values())

    def equals(self):
        """Of those, the ones of the highest priority whose keys have the fewest running jobs."""
        running = self.running()
        ranked = [((-job.priority, running[job.key]), job) for job in self.deliverable()]
        best = min((rank for rank, _ in ranked), default=None)
        return [job for rank, job in ranked if rank == best]

    def on_job(self, record, _redelivered):
        job = self.jobs[record.offset]
        if self._policy.fair_by_key:
            equals = self.equals()
            assert job in equals
            for other in equals:
                self.overtakes[other.priority, other.key][job.key] += 1
                assert other is job or self.overtakes[other.priority, other.key][job.key] <= OVERTAKES_MAX
            del self.overtakes[job.priority, job.key]
        else:
            assert job in self.deliverable()
        job.running = True


class History:
    """Does the same random things to a queue and to its model."""

    def __init__(self, rng):
        self.rng = rng
        policy = rng.choice(({}, {"max_priority": 2}, {"ordered_by_key": True}, {"max_running": 5}))
        self.queue = Attached(fair_by_key=True, lease_ms=10**9, max_attempts=0, **policy)
        self.model = Model(self.queue)
        self.worker = Stream(self.queue, 1, self.model.on_job, fills=rng.random() < 0.5)
        self.keys = [None, *(b"%d" % number for number in range(rng.choice((2, 5, 20))))]

    def send(self):
        key = self.rng.choice(self.keys)
        priority = self.rng.choice((0, 0, self.queue.definition.policy.max_priority))
        count = self.rng.choice((1, 1, 3, 40))
        for offset in range(self.queue.log.end, self.queue.log.end + count):
            self.model.jobs[offset] = Job(offset, key, priority)
        self.queue.send(*[b"job"] * count, key=key, priority=b"%d" % priority)

    def ask(self):
        if not self.worker.credit and len(self.worker.held) < 12:
            self.worker.ask(self.rng.choice((1, 1, 2, 8)))

    def ack(self):
        if self.worker.held:
            offset = self.rng.choice(list(self.worker.held))
            del self.model.jobs[offset]
            self.worker.settle([offset], "ACK")

    def give_back(self):
        if not self.worker.held:
            return
        job = self.model.jobs[self.rng.choice(list(self.worker.held))]
        job.running = False
        action = self.rng.choice(("RELEASE", "NACK", "POSTPONE"))
        if action == "RELEASE":
            self.worker.settle([job.offset], action)
            return
        seconds = self.rng.choice((1, 3))
        job.due = self.queue.clock.now() + seconds
        pause = (
            self.rng.choice(("PAUSE_NONE", "PAUSE_KEY", "PAUSE_KEY", "PAUSE_QUEUE")) if action == "POSTPONE" else None
        )
        if pause in ("PAUSE_KEY", "PAUSE_QUEUE"):
            paused = job.key if pause == "PAUSE_KEY" else WHOLE_QUEUE
            self.model.paused_until[paused] = max(self.model.paused_until[paused], job.due)
        self.worker.settle([job.offset], action, delay_ms=1000 * seconds, pause=pause)

    def wait(self):
        self.queue.run(1)

    def alter(self):
        is_fair = not self.queue.definition.policy.fair_by_key or self.rng.random() < 0.6
        self.model.overtakes.clear()
        self.queue.alter(fair_by_key=is_fair, max_running_per_key=self.rng.choice((0, 1, 3)) if is_fair else 0)

    def fail_over(self):
        self.model.overtakes.clear()  # only the leader knows whose turn it is
        self.queue.fail_over()
        self.worker.connect()

    def purge(self):
        self.model.jobs = {offset: job for offset, job in self.model.jobs.items() if job.running}
        self.model.overtakes.clear()
        self.queue.call(calls.purge)

    def step(self):
        weights = {
            self.send: 12,
            self.ask: 30,
            self.ack: 36,
            self.give_back: 8,
            self.wait: 8,
            self.alter: 3,
            self.fail_over: 2,
            self.purge: 0.5,
        }
        (action,) = self.rng.choices(list(weights), weights.values())
        action()
        self.queue.run()
        assert not (self.worker.credit and self.model.deliverable()), "a job waits beside an idle worker"


@pytest.mark.sweep(quick=10)
@pytest.mark.parametrize("seed", range(300))
def test_the_key_with_the_fewest_running_jobs_goes_next_and_equals_take_turns(seed):
    history = History(random.Random(seed))
    for _ in range(300):
        history.step()
    assert history.worker.acked
