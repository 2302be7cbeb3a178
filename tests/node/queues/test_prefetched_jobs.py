"""Crashing and slow jobs: the client's sessions on dispatchers in memory, with messages that take their time."""

import itertools
import random
from collections import Counter, deque

import pytest

from quorumlog.core.queues.prefetched import ALONE_SECONDS_MIN, Prefetched
from quorumlog.core.queues.session import WorkSession
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Queue

IDS = itertools.count(1)


class Program:
    """A worker on one Queue for each partition."""

    def __init__(self, queues, prefetch, rng):
        self.jobs, self.rng, self.links = Prefetched(queues[0].clock.now), rng, []
        for queue in queues:
            session, inbox = WorkSession(pb.QueuePartition(), next(IDS), prefetch, lambda: None), deque()
            session.cooperative = True
            worker = queue.dispatcher.workers.attach(session.open_request().open, inbox.append)
            session.on_response(pb.WorkResponse(lease_ms=inbox.popleft().lease_ms))
            self.links.append((queue, session, worker, inbox))

    def step(self, *, awaited=False):
        for queue, session, worker, inbox in self.links:
            queue.dispatcher.workers.on_request(worker, session.next_request(renew=True))
            queue.run(0.02)
            assert worker.credit + len(worker.holder.held) <= session.prefetch
            while inbox and self.rng.random() < 0.85:
                self.jobs.add(session.on_response(inbox.popleft()), awaited=awaited)
        self.jobs.give_back_overdue(awaited=awaited)

    def get(self):
        for _ in range(100):
            if job := self.jobs.take():
                return job
            self.step(awaited=True)
        return None

    def crash(self):
        for queue, _, worker, _ in self.links:
            queue.dispatcher.workers.detach(worker)


def test_a_job_does_not_wait_behind_what_was_prefetched_from_another_partition():
    busy, quiet = Queue(), Queue()
    for _ in range(50):
        busy.send(b"import")
    program = Program([busy, quiet], 50, random.Random(1))
    program.get().ack()
    quiet.send(b"order")
    for _ in range(10):
        program.step()
    assert program.get().value == b"order"


@pytest.mark.sweep(quick=5)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_only_the_jobs_that_crash_their_workers_become_dead_letters(seed):
    rng = random.Random(seed)
    attempts, prefetch = rng.choice((1, 2, 4)), rng.choice((1, 3, 100))
    threads = rng.choice((1, 5)) if attempts > 1 else 1
    queues = [Queue(max_attempts=attempts) for _ in range(rng.choice((1, 3)))]
    values = [b"%d" % number for number in range(20)]
    bad, runs, running = rng.sample(values, 3 if threads == 1 else 1), Counter(), []
    for value in values:
        rng.choice(queues).send(value)
    program = Program(queues, prefetch, rng)
    while (job := program.get() if len(running) < threads else None) or running:
        if job:
            running.append(job)
            runs[job.value] += 1
        elif (job := running.pop(rng.randrange(len(running)))).value in bad:
            program.crash()
            program, running = Program(queues, prefetch, rng), []
        else:
            job.ack()
    assert sorted(value for queue in queues for value, _ in queue.dead) == sorted(bad)
    assert sum(queue.log.state.totals["acked"] for queue in queues) == len(values) - len(bad)
    assert all(runs[value] <= (attempts if prefetch == 1 else max(attempts, 2)) for value in bad)


def test_a_new_stream_tells_which_jobs_were_interrupted_or_never_seen():
    session = WorkSession(pb.QueuePartition(), 1, 5, lambda: None)
    session.cooperative = True
    new = pb.Deliveries(records=[{"offset": 0}, {"offset": 1}], attempts=[1, 1], redelivered=[False, False])
    running, unstarted = session.on_response(pb.WorkResponse(lease_ms=1000, deliveries=new))
    with pytest.raises(SystemExit), running:
        raise SystemExit
    session.give_back(unstarted)
    session.open_request()
    session.on_response(pb.WorkResponse(lease_ms=1000))
    session.widen()
    first, second = (request := session.next_request()).settlements
    assert (request.cooperative, first.interrupted, second.unseen) == (True, True, True)


def test_a_program_that_needs_several_suspects_at_once_gets_them():
    queue, rng = Queue(max_attempts=2, lease_ms=5000), random.Random(1)
    queue.send(b"a", b"b", b"c")
    (first := Program([queue], 3, rng)).get()
    first.crash()
    second = Program([queue], 3, rng)
    assert (second.get().value, second.get()) == (b"a", None)
    for _ in range(int(ALONE_SECONDS_MIN / 0.02)):
        second.step()
    assert (second.get().value, second.get().value) == (b"b", b"c")


@pytest.mark.sweep(quick=5)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_unstarted_jobs_leave_busy_workers_as_first_deliveries(seed):
    rng = random.Random(seed)
    queues = [Queue() for _ in range(rng.choice((1, 4)))]
    programs = [Program(queues, rng.choice((1, 4, 100)), rng) for _ in range(4)]
    started, stuck = [], set()
    for turn in range(500):
        if turn < 30:
            rng.choice(queues).send(b"x")
        for program in programs:
            program.step(awaited=program not in stuck)
            if program not in stuck and (job := program.jobs.take()):
                started.append((job.attempt, job.redelivered))
                job.ack() if len(stuck) == 3 or rng.random() < 0.5 else stuck.add(program)
        if len(started) == 30:
            break
    assert started == [(1, False)] * 30


def test_a_worker_keeps_its_jobs_until_another_is_idle_and_overflows_no_queue_with_them():
    queue, rng = Queue(drop_head=True, max_length=4), random.Random(1)
    (busy := Program([queue], 20, rng)).step()
    queue.send(*[b"x"] * 20)
    for _ in range(100):
        busy.step()
    assert len(busy.jobs) == 20
    _, got = queue.stream(next(IDS), 1)
    for _ in range(100):
        busy.step()
    assert (len(got), queue.dead) == (1, [])


@pytest.mark.parametrize("workers", [2, 3])
def test_workers_that_poll_now_and_then_do_not_pass_a_job_around_for_ever(workers):
    queue, rng = Queue(), random.Random(1)
    programs = [Program([queue], 1, rng) for _ in range(workers)]
    queue.send(b"x")

    def poll():
        for _ in range(50):
            for program in programs:
                program.step()
        if not polled:  # the worst order: its holder comes last
            programs.sort(key=lambda program: len(program.jobs))
        polled.append(programs[len(polled) % workers].jobs.take())
        return polled[-1]

    polled = []
    assert any(poll() for _ in range(2 * workers))


def test_a_worker_that_has_stopped_polling_gives_its_job_back():
    queue = Queue()
    program = Program([queue], 1, random.Random(1))
    for count in 1, 2:
        assert program.jobs.take() is None
        program.step()
        queue.send(b"x")
        _, got = queue.stream(next(IDS), 1)
        for _ in range(50 * count**2):
            program.step()
        assert len(got) == 1
