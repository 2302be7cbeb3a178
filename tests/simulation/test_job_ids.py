"""A queue with `remember`: which records are repeats, what a job's status says, and what a cancel does."""

import random

import pytest

from quorumlog.core.queues.session import WorkSession
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.queues.jobs import outcomes
from quorumlog.node.util.drops import Drop
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.queue_headers import ENDED, ID_BYTES_MAX, JOB_DATA_BYTES_MAX
from tests.simulation.helpers.dead_letters import redrive
from tests.simulation.helpers.jobs import (
    DAY_MS,
    fail_over,
    receive,
    remembering,
    send_job,
    settle,
    start_finding,
    states,
    status,
)
from tests.simulation.helpers.queues import CONTEXT, SOURCE, call, small, stats  # noqa: F401
from tests.simulation.helpers.scheduling import CANCELLED, HOUR_MS, resolve, set_clocks
from tests.simulation.helpers.transactions import Producer
from tests.simulation.scenes import answer, isolate, leader, replica_of

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

NACK = pb.Settlement.NACK
REJECT = pb.Settlement.REJECT
RELEASE = pb.Settlement.RELEASE
RENEW = pb.Settlement.RENEW


class Stream:
    """A cooperative worker's stream to the current leader, which does only what the test says."""

    def __init__(self, world, credit=0, held=()):
        self.responses = []
        self._world = world
        self._node = leader(world)
        self._stream = QueuesApi(self._node.api).work(CONTEXT, self.responses.append)
        self.ask(open={"source": SOURCE, "worker_id": 7, "held": held}, credit=credit, cooperative=True)

    def ask(self, seconds=0.1, **request):
        self._stream.on_request(pb.WorkRequest(**request))
        self._node.pump()
        self._world.run(seconds)

    @property
    def leases(self):
        return [
            pb.Lease(offset=record.offset, leader_epoch=one.deliveries.leader_epoch, serial=serial, attempt=1)
            for one in self.responses
            for serial, record in enumerate(one.deliveries.records, one.deliveries.first_serial)
        ]

    @property
    def cancelled(self):
        return [offset for one in self.responses for offset in one.cancelled]


@pytest.mark.main_path
def test_a_delayed_job_is_known_deduplicated_and_cancellable_before_it_is_due():
    world = remembering()
    send_job(world, b"late", b"late", delay_ms=[HOUR_MS])
    send_job(world, b"late", b"repeat")
    send_job(world, b"late", b"delayed repeat", delay_ms=[1])
    send_job(world, b"now", b"now")
    send_job(world, b"now", b"repeat for a later day", delay_ms=[2 * DAY_MS])
    send_job(world, b"unwanted", b"unwanted", delay_ms=[2 * DAY_MS])
    assert status(world, b"unwanted", cancel=True).state == "cancelled"
    assert resolve(world, cancel=send_job(world, b"moved", b"moved away", delay_ms=[HOUR_MS])) == CANCELLED
    send_job(world, b"moved", b"moved", delay_ms=[HOUR_MS])
    fail_over(world)
    late = status(world, b"late")
    assert late.state == "delayed"
    assert late.due_ms == pytest.approx(leader(world).clock.wall_ms() + HOUR_MS, abs=60_000)
    assert (stats(world).delayed, dict(stats(world).totals)) == (2, {"repeated": 3, "cancelled": 1})
    set_clocks(world, 3601)
    assert states(world, b"late", b"unwanted") == ["waiting", "cancelled"]
    set_clocks(world, 3 * 86_400)
    assert list(receive(world)) == [b"now", b"late", b"moved"]
    assert not any(replica_of(node).partition.timers.jobs.fired for node in world.nodes.values())


@pytest.mark.parametrize("policy", [{}, {"ordered_by_key": True}, {"max_priority": 3}, {"fair_by_key": True}])
def test_an_id_is_free_again_once_its_job_was_purged_or_is_forgotten(policy):
    world = remembering(**policy)
    for job_id in b"done", b"running", b"selected", b"purged":
        send_job(world, job_id, job_id, key=b"other" if job_id == b"done" else b"key")
    settle(world, receive(world, 2)[b"done"])
    discard = pb.RedriveQueueRequest(queue="t", single=True, discard=True, selection={"offsets": [2]})
    assert call(world, leader(world), "redrive_queue", discard).moved == 1
    assert states(world, b"selected", b"purged") == ["", "waiting"]
    send_job(world, b"purged", b"repeat")
    assert status(world, b"purged").state == "waiting"
    assert call(world, leader(world), "purge_queue", SOURCE).purged == 1
    for job_id in b"done", b"running", b"selected", b"purged":
        send_job(world, job_id, job_id + b" again")
    assert list(receive(world)) == [b"selected again", b"purged again"]
    set_clocks(world, 86_401)
    assert states(world, b"done", b"running") == ["", "running"]
    send_job(world, b"done", b"next day")
    assert list(receive(world)) == [b"next day"]


def test_a_dead_job_runs_again_only_from_its_dead_letter():
    world = remembering(max_length=1, drop_head=True)
    send_job(world, b"a", b"a")
    settle(world, receive(world)[b"a"], REJECT, reason="no paper")
    send_job(world, b"a", b"repeat")
    assert (status(world, b"a").state, status(world, b"a").last_error, receive(world)) == ("dead", "no paper", {})
    world.run(0.3)
    assert redrive(world).moved == 1
    send_job(world, b"b", b"b")
    world.run(0.3)
    assert (status(world, b"a").state, status(world, b"a").last_error) == ("dead", "overflow")
    lease = receive(world)[b"b"]
    assert redrive(world).moved == 1
    settle(world, receive(world)[b"a"])
    settle(world, lease)
    assert list(settle(world, lease, pb.Settlement.REOPEN).refused) == [lease.offset]
    assert states(world, b"a", b"b") == ["done", "done"]


def test_dead_letters_that_go_round_between_two_queues_are_no_repeats():
    world = remembering(dead_letters="")
    policy = pb.QueuePolicy(remember_ms=DAY_MS, ttl_ms=100, dead_letters="t")
    back = pb.CreateQueueRequest(name="back", policy=policy)
    onward = pb.AlterQueueRequest(name="t", policy={"dead_letters": "back"}, fields=["dead_letters"])
    for change in back, onward:
        assert not call(world, leader(world), "change_queue", change).error.message
    send_job(world, b"a", b"a")
    for _ in range(3):
        settle(world, receive(world)[b"a"], REJECT)
        world.run(1.5)


def test_dead_letters_with_the_same_id_are_all_kept():
    world = remembering()
    source = pb.CreateQueueRequest(name="source", policy={"ttl_ms": 100, "dead_letters": "t"})
    assert not call(world, leader(world), "change_queue", source).error.message
    send_job(world, b"17", b"sent here")
    for value in b"first letter", b"second letter":
        send_job(world, b"17", value, topic="source")
    world.run(1.5)
    send_job(world, b"17", b"repeat")
    fail_over(world)
    assert states(world, b"17") == ["waiting"]
    leases = receive(world)
    assert list(leases) == [b"sent here", b"first letter", b"second letter"]
    settle(world, leases[b"second letter"])
    assert states(world, b"17") == ["done"]


def test_every_run_of_a_schedule_is_a_job_of_its_own():
    world = remembering()
    send_job(world, b"nightly", b"run", schedule={"name": "s", "cron": "0 * * * *"})
    for hours in 1, 2:
        set_clocks(world, 3600 * hours)
        settle(world, receive(world)[b"run"])


@pytest.mark.main_path
def test_a_cancelled_job_keeps_its_key_through_a_failover_and_its_worker_is_told_again():
    world = remembering(ordered_by_key=True)
    for job_id in b"first", b"second", b"third":
        send_job(world, job_id, job_id, key=b"key")
    worker = Stream(world, credit=3)
    assert status(world, b"second", cancel=True).state == "cancelled"
    cancelling = start_finding(leader(world), b"first", cancel=True)
    world.run(0.5)
    assert (worker.cancelled, cancelling) == ([0], [])  # it could still start a job that it has only prefetched
    worker.ask(heard=[0])
    assert cancelling[0].jobs[0].state == "cancelling"
    fail_over(world)
    (lease,) = worker.leases
    worker = Stream(world, credit=3, held=[lease])
    world.run(3)
    assert (worker.cancelled, worker.leases, status(world, b"first").state) == ([0], [], "cancelling")
    worker.ask(settlements=[{"lease": lease, "action": NACK}], seconds=0.3)
    assert (status(world, b"first").state, status(world, b"first").attempt) == ("cancelled", 1)
    assert [lease.offset for lease in worker.leases] == [2]
    assert dict(stats(world).totals) == {"cancelled": 2}


def test_a_cancel_waits_for_a_worker_that_has_only_just_reclaimed_its_job_from_a_new_leader():
    world = remembering()
    send_job(world, b"a")
    session = WorkSession(SOURCE, 7, prefetch=1, wake=lambda: None)
    session.cooperative = True

    def connect():
        stream = QueuesApi((node := leader(world)).api).work(CONTEXT, session.on_response)
        stream.on_request(session.open_request())
        if (request := session.next_request()) is not None:
            stream.on_request(request)
        node.pump()
        world.run(0.3)
        return stream

    connect()
    fail_over(world)
    cancelling = start_finding(leader(world), b"a", cancel=True)
    stream = connect()
    assert (session.held[0].stopping, cancelling) == ("cancelled", [])
    stream.on_request(session.next_request())
    assert answer(world, cancelling).jobs[0].state == "cancelling"


def test_a_cancelled_job_ends_however_it_comes_back():
    world = remembering(lease_ms=3000)
    actions = [pb.Settlement.ACK, NACK, REJECT, RELEASE, pb.Settlement.POSTPONE, RENEW]
    ids = [b"%d" % action for action in actions]
    for job_id in ids:
        send_job(world, job_id, job_id)
    leases = receive(world) | receive(world)
    assert {status(world, job_id, cancel=True).state for job_id in ids} == {"cancelling"}
    told = [list(settle(world, leases[b"%d" % action], action).cancelled) for action in actions]
    assert told == [[]] * 5 + [[5]]
    assert states(world, *ids) == ["done", *["cancelled"] * 4, "cancelling"]
    world.run(3)
    assert (status(world, ids[-1]).state, receive(world)) == ("cancelled", {})
    assert leader(world).broker.context.drops[Drop.CANCELLED] == 5


def test_a_released_job_waits_again_a_failed_one_retries_and_only_its_lease_saves_progress():
    world = remembering()
    send_job(world, b"a", b"a")
    lease = receive(world)[b"a"]
    settle(world, lease, RENEW, progress=b"page 1")
    assert status(world, b"a").state == "running"
    settle(world, lease, RELEASE)
    assert list(settle(world, lease, RENEW, progress=b"too late").refused) == [0]
    fail_over(world)
    found = status(world, b"a")
    assert (found.state, found.attempt, found.progress) == ("waiting", 0, b"page 1")
    settle(world, receive(world)[b"a"], NACK, reason="no paper")
    found = status(world, b"a")
    assert (found.state, found.attempt, found.last_error) == ("retrying", 1, "no paper")


def test_a_leader_that_is_cut_off_tells_only_what_cannot_change():
    world = remembering()
    for job_id in b"done", b"waiting":
        send_job(world, job_id, job_id)
    settle(world, receive(world, 1)[b"done"])
    isolate(world, node := leader(world))
    done, waiting = start_finding(node, b"done"), start_finding(node, b"waiting")
    assert (answer(world, done).jobs[0].state, answer(world, waiting).error.code) == ("done", pb.NOT_LEADER)


def test_no_call_misses_a_job_behind_an_open_transaction():
    world = remembering()
    (producer := Producer(world)).write(b"in a transaction")
    send_job(world, b"a")
    for cancel in False, True:
        assert answer(world, start_finding(leader(world), b"a", cancel=cancel)).error.retriable
    producer.end()
    assert status(world, b"a", cancel=True).state == "cancelled"


def test_one_call_waits_for_jobs_that_are_not_sent_yet_and_answers_after_the_commit():
    world = remembering()
    waiting = start_finding(leader(world), b"a", b"b", b"c", max_wait_ms=60_000)
    send_job(world, b"b", b"b", delay_ms=[100])
    world.run(0.5)
    worker = Stream(world, credit=1)
    assert waiting == []
    worker.ask(acks=[0], results={0: b"text"}, sequence=1, linger=True, seconds=0)
    assert waiting == []
    assert [(one.id, one.state, one.result) for one in answer(world, waiting, 0.1).jobs] == [(b"b", "done", b"text")]
    assert answer(world, start_finding(leader(world), b"a", b"c", max_wait_ms=100)) == pb.FindJobsResponse()
    dispatcher = leader(world).broker.parts.queues.find(SOURCE, pytest.fail)
    assert (dispatcher.jobs.waits.by_key, dispatcher.calls) == ({}, {})


def test_results_and_progress_are_limited_in_jobs_requests_updates_and_deliveries(monkeypatch):
    monkeypatch.setattr("quorumlog.node.queues.dispatcher.WINDOW_MAX", 64)
    world = remembering()
    largest = bytes(JOB_DATA_BYTES_MAX)
    for number in range(40):
        send_job(world, b"%d" % number, b"%d" % number)
    leases = receive(world, 32) | receive(world, 32)
    assert settle(world, leases[b"0"], RENEW, progress=largest + b"!").error.code == pb.INVALID_REQUEST
    for lease in leases.values():
        settle(world, lease, RENEW, progress=largest)
        settle(world, lease, RELEASE)
    worker = Stream(world, credit=40)
    assert 0 < sum(one.ByteSize() for one in worker.responses) < 18 * JOB_DATA_BYTES_MAX

    log = leader(world).broker.parts.queues.find(SOURCE, pytest.fail).log
    commit = log.commit
    sizes = []
    monkeypatch.setattr(outcomes, "UPDATE_BYTES_MAX", 2 * JOB_DATA_BYTES_MAX)
    monkeypatch.setattr(log, "commit", lambda update, done: (sizes.append(update.ByteSize()), commit(update, done)))
    for offset in range(8):
        worker.ask(acks=[offset], results={offset: largest}, seconds=0)
    assert status(world, b"7").result == largest
    assert max(sizes) < 3 * JOB_DATA_BYTES_MAX
    worker.ask(acks=range(8, 25), results=dict.fromkeys(range(8, 25), largest))
    assert worker.responses[-1].error.code == pb.INVALID_REQUEST
    assert status(world, b"8").state not in ENDED


def test_bad_requests_and_settings_are_refused():
    world = remembering()
    node = leader(world)
    for ids, options in (
        ([], {}),
        ([b""], {}),
        ([bytes(ID_BYTES_MAX + 1)], {}),
        ([b"a", b"b"], {}),
        ([b"a"] * 101, {"max_wait_ms": 1}),
        ([b"a"], {"max_wait_ms": 1, "cancel": True}),
    ):
        assert answer(world, start_finding(node, *ids, **options)).error.code == pb.INVALID_REQUEST
    plain = start_finding(leader(world, topic="t.dead"), b"a", source={"queue": "t.dead"})
    assert answer(world, plain).error.code == pb.INVALID_REQUEST

    def create(remember_ms=DAY_MS, policy=(), **more):
        request = pb.CreateQueueRequest(name="n", policy={"remember_ms": remember_ms, **dict(policy)}, **more)
        return call(world, node, "change_queue", request).error.code

    coalescing = {"coalesce": True, "ordered_by_key": True}
    codes = [create(1), create(2**63), create(partitions=2), create(topic="t"), create(policy=coalescing)]
    assert codes == [pb.INVALID_CONFIG] * 5
    for one in world.nodes.values():
        one.broker.catalogue.feature_level = FeatureLevel.RELEASE_0_8
    assert create() == pb.UNSUPPORTED_VERSION


RANKS = {"": 0, "delayed": 1, "waiting": 2, "running": 2, "retrying": 2, "cancelling": 3} | dict.fromkeys(ENDED, 4)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("seed", range(40))
def test_the_first_job_with_an_id_runs_whatever_is_delayed_cancelled_or_fails_over(seed):
    rng = random.Random(seed)
    world = remembering(
        seed, fair_by_key=seed % 2 == 1, **rng.choice([{}, {"ordered_by_key": True}, {"max_priority": 1}])
    )
    ids = [b"%d" % number for number in range(12)]
    first = {}  # by id: the value that was sent first
    ranks = dict.fromkeys(ids, 0)
    cancelled = set()
    held = {}

    def take():
        for value, lease in receive(world, 2).items():
            job_id, _ = value.split()
            assert value == first[job_id]
            assert job_id not in cancelled
            held[job_id] = lease

    for step in range(70):
        job_id = rng.choice(ids)
        action = rng.choices(["send", "delay", "take", "settle", "ask", "cancel", "crash"], [4, 6, 3, 3, 4, 2, 1])[0]
        if action in ("send", "delay"):
            when = {"delay_ms": [rng.choice([0, 20, 100, 1500])]} if action == "delay" else {}
            send_job(world, job_id, value := b"%s %d" % (job_id, step), key=job_id[-1:], **when)
            first.setdefault(job_id, value)
        elif action == "take":
            take()
        elif action == "settle" and held:
            settle(world, held.popitem()[1], rng.choice([pb.Settlement.ACK, RELEASE]))
        elif action == "crash":
            fail_over(world)
        else:
            state = status(world, job_id, cancel=action == "cancel").state
            assert bool(state) == (job_id in first)
            assert RANKS[state] >= ranks[job_id]
            ranks[job_id] = RANKS[state]
            cancelled.update([job_id] if action == "cancel" and state else [])
    world.run(2)
    for _ in ids:
        take()
        while held:
            settle(world, held.popitem()[1])
    assert all(state in ("done", "cancelled", "cancelling") for state in states(world, *first))
    assert stats(world).delayed == 0
