"""Timers fire once, never early, and are never lost: through restarts, elections, snapshots and retention."""

from functools import partial

import pytest

from quorumlog.core.schedule_search import confirmed_leaders
from quorumlog.node.broker.produce import exemptions
from quorumlog.node.broker.scheduling import runner, service
from quorumlog.node.replica import snapshots
from quorumlog.node.replica.replica import Replica
from quorumlog.node.scheduling import table
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.node.storage.log import raft_log, reads
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import EntryKind, ProposalRefused
from tests.simulation.helpers.queues import Worker, with_queue, work
from tests.simulation.helpers.queues import call as call_queues
from tests.simulation.helpers.scheduling import (
    CANCELLED,
    HOUR_MS,
    NOT_FOUND,
    SENT,
    call,
    resolve,
    send,
    set_clocks,
    store,
    visible,
)
from tests.simulation.scenes import (
    acked,
    answer,
    batch,
    fetch,
    fetched,
    founded,
    isolate,
    leader,
    others,
    produce,
    replica_of,
    restart,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.fixture
def many_snapshots(monkeypatch):
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", 500)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 4)


def checks(world, checker):
    node = leader(world)
    handler = partial(node.broker.parts.scheduling.checks, allows_topic=lambda _: True)
    response = answer(world, call(node, handler, pb.ChecksRequest(checker=checker)))
    return [record.value for record in response.records]


def assert_replicas_agree(world):
    assert len({replica_of(node).machine.snapshot() for node in world.nodes.values()}) == 1


@pytest.mark.main_path
def test_timers_fire_in_due_order_and_on_time_in_a_quiesced_group():
    world, _ = with_topic()
    now = world.clock.wall_ms()
    first = store(world, b"3000", b"2000", b"gone", b"2500", at_ms=[now + ms for ms in (3000, 2000, 2200, 2500)])
    assert [resolve(world, cancel=first + 2) for _ in range(2)] == [CANCELLED, CANCELLED]
    replica = replica_of(leader(world))
    world.run_until(lambda: replica.raft.quiesced, 1.5, "the group stays awake")
    for count, due in enumerate((2000, 2500, 3000), 1):
        world.run_until(lambda count=count: replica.high_watermark == count, 5, "no firing")
        assert -1 <= world.clock.wall_ms() - now - due < 100
    assert visible(world) == [b"2000", b"2500", b"3000"]
    assert (resolve(world, cancel=first), resolve(world, cancel=first + 4)) == (SENT, NOT_FOUND)


def test_timers_that_fall_due_close_together_share_a_commit_and_none_is_early():
    world, _ = with_topic()
    began_ms = world.clock.wall_ms() + 500
    due = sorted(began_ms + world.rng.randrange(1000) for _ in range(500))
    store(world, *(b"%d" % ms for ms in due), at_ms=due)
    replica = replica_of(leader(world))
    entries = replica.raft.last_index
    world.run(1.7)
    assert visible(world) == [b"%d" % ms for ms in due]
    assert replica.raft.last_index - entries <= 2 * (1000 / runner.STEP_MS + 2)
    for record in fetched(world, fetch(leader(world), 0)).rows.records:
        assert 0 <= record.timestamp_ms - int(record.value) <= runner.STEP_MS + 20


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.sweep(quick=1)
def test_each_timer_fires_once_or_is_cancelled_while_leaders_fail(seed, many_snapshots):
    world, _ = with_topic(seed)
    due = [world.clock.wall_ms() + 100 + 7 * number for number in range(500)]
    first = store(world, *(b"%d" % ms for ms in due), at_ms=due)
    expected = set(due)
    for fault in ("restart", "isolate", "power", "restart", "isolate"):
        for _ in range(4):
            replica_of(leader(world)).log.drop_tail()  # so that cancels also race reads from disk
            number = min((world.clock.wall_ms() - due[0]) // 7 + world.rng.randint(0, 1), 499)
            if number >= 0 and resolve(world, cancel=first + number) == CANCELLED:
                expected.discard(due[number])
        world.run(world.rng.uniform(0.1, 0.2))
        node = leader(world)
        if fault == "isolate":
            isolate(world, node)
            world.run(0.6)
            world.heal()
        for victim in {"restart": [node], "power": world.nodes.values()}.get(fault, ()):
            restart(world, victim)
    world.run(4.0)
    records = fetched(world, fetch(leader(world), 0)).rows.records
    assert len(expected) < len(due)
    assert [int(record.value) for record in records] == sorted(expected)
    assert all(record.timestamp_ms >= int(record.value) for record in records)
    assert_replicas_agree(world)


def test_a_firing_whose_batch_is_refused_is_not_completed_by_another_batch(monkeypatch):
    world, _ = with_topic()
    store(world, b"timer", delay_ms=[100])
    propose, refused = Replica.propose, []

    def refuse_once(self, kind, payload, **options):
        if kind is EntryKind.RECORDS and not refused:
            refused.append(payload)
            raise ProposalRefused(1, 1, 1)
        return propose(self, kind, payload, **options)

    monkeypatch.setattr(Replica, "propose", refuse_once)
    world.run_until(lambda: bool(refused), 1, "no firing")
    acked(world, produce(leader(world), batch([b"plain"])))
    world.run(0.3)
    assert visible(world) == [b"plain", b"timer"]


def test_a_retried_batch_gets_the_same_timers_from_the_same_or_the_next_leader():
    world, _ = with_topic()
    old = leader(world)
    attempts = [send(old, b"a", producer_id=7, delay_ms=[1000]) for _ in range(2)]
    assert len({acked(world, one).base_offset for one in attempts}) == 1
    send(old, b"b", producer_id=7, sequence=1, delay_ms=[1000])
    index, rest = replica_of(old).raft.last_index, others(world, old)
    world.run_until(lambda: all(replica_of(one).raft.last_index >= index for one in rest), 1, "not replicated")
    old.crash()
    world.run_until(lambda: any(replica_of(one).leads for one in rest), 5, "no leader")
    new = next(one for one in rest if replica_of(one).leads)
    assert replica_of(new).applied < index
    again = acked(world, send(new, b"b", producer_id=7, sequence=1, delay_ms=[1000]))
    assert (again.duplicate, again.base_offset) == (True, attempts[0][0].base_offset + 1)
    acked(world, produce(new, batch([b"c"], producer_id=7, sequence=2)))
    world.run(1.5)
    assert sorted(visible(world)) == [b"a", b"b", b"c"]


def test_retention_frees_the_log_and_a_replica_built_from_a_snapshot_fires_the_timers(many_snapshots):
    world, _ = with_topic(configs={"retention.bytes": "4000", "max.message.bytes": "3000"})
    node = leader(world)
    late = others(world, node)[0]
    late.crash()
    first = store(world, b"delayed", b"cancelled", delay_ms=[HOUR_MS] * 2)
    half = store(world, b"half", checker="shop")
    store(world, b"cron", schedule=pb.Schedule(name="daily", cron="@daily"))
    stored_at = replica_of(node).applied
    for _ in range(60):
        acked(world, produce(node, batch([b"x" * 300])))
    world.run(3.0)
    assert replica_of(node).log.first_index() > stored_at
    end = replica_of(node).raft.last_index
    world.run(1.0)
    assert replica_of(node).raft.last_index == end, "copying and trimming come to an end"
    late.start()
    world.run(3.0)
    assert late.broker.parts.snapshots.installed
    assert_replicas_agree(world)
    replica_of(node).raft.transfer_leadership(late.node_id)
    node.broker.multi.touch(replica_of(node))
    world.run_until(lambda: replica_of(late).ready_to_decide, 5, "no transfer")
    node.crash()
    assert (resolve(world, cancel=first + 1), resolve(world, commit=half)) == (CANCELLED, SENT)
    set_clocks(world, 86_400)
    assert leader(world) is late
    assert sorted(visible(world, 60)) == [b"cron", b"delayed", b"half"]


def test_a_log_of_pending_timers_outlives_retention_without_being_copied(many_snapshots):
    world, _ = with_topic(configs={"retention.ms": "2000"})
    for number in range(10):
        store(world, b"%d" % number * 600, delay_ms=[4000])
    replica = replica_of(leader(world))
    size_bytes = replica.log.size_bytes
    world.run(3.5)
    assert replica.log.size_bytes == size_bytes
    world.run(1.0)
    assert visible(world) == [b"%d" % number * 600 for number in range(10)]


def test_a_leader_whose_clock_is_ahead_fires_nothing_early():
    world, _ = with_topic()
    store(world, b"a", delay_ms=[HOUR_MS])
    node = leader(world)
    node.clock.set_wall_offset(86_400)
    world.run(1.5)
    restart(world, node)
    world.run(1.5)
    assert visible(world) == []


def test_a_timer_fires_although_the_leader_has_lost_its_entry():
    world, _ = with_topic()
    store(world, b"a", delay_ms=[500])
    node = leader(world)
    replica = replica_of(node)
    node.broker.multi.next_batch.delete(Family.LOG, log_key(replica.group_id, replica.applied))
    acked(world, produce(node, batch([b"plain"])))
    replica.log.drop_tail()
    world.run(3.0)
    assert visible(world) == [b"plain", b"a"]


def test_a_schedule_runs_once_per_time_and_missed_runs_become_one():
    world, _ = with_topic()
    daily = pb.Schedule(name="report", cron="0 3 * * *", zone="Europe/Berlin")
    store(world, b"old", schedule=daily)
    set_clocks(world, 86_400)
    store(world, b"new", schedule=daily)
    restart(world, leader(world))
    world.run(1.0)
    assert visible(world) == [b"old"]
    set_clocks(world, 5 * 86_400)
    assert visible(world) == [b"old", b"new"]
    assert [resolve(world, delete_schedule="report") for _ in range(2)] == [CANCELLED, NOT_FOUND]
    set_clocks(world, 6 * 86_400)
    assert visible(world) == [b"old", b"new"]


def test_half_messages_wait_are_checked_and_reported_and_the_first_decision_stands():
    world, _ = with_topic()
    first = store(world, b"yes", b"no", checker="shop")
    assert checks(world, "shop") == []
    restart(world, leader(world))
    set_clocks(world, 7)
    assert [checks(world, name) for name in ("other", "shop", "shop")] == [[], [b"yes", b"no"], []]
    set_clocks(world, 100)
    assert (checks(world, "shop"), visible(world)) == ([b"yes", b"no"], [])

    def findings():
        return [one.message for one in leader(world).broker.parts.findings.look() if "half" in one.message]

    assert "checker 'shop': 2," in findings()[0]
    assert [resolve(world, commit=first), resolve(world, cancel=first), resolve(world, commit=first)] == [SENT] * 3
    assert [resolve(world, cancel=first + 1), resolve(world, commit=first + 1)] == [CANCELLED] * 2
    assert (visible(world), findings()) == ([b"yes"], [])


def test_bad_requests_store_nothing():
    world, _ = with_topic()
    node = leader(world)
    for when, expected in [
        ({}, "needs one of"),
        ({"delay_ms": [1], "checker": "x"}, "needs one of"),
        ({"delay_ms": [1, 2]}, "2 times for 1 records"),
        ({"at_ms": [2**64 - 1]}, "too far in the future"),
        ({"checker": "a b"}, "checker name"),
        ({"schedule": pb.Schedule(name="x", cron="61 * * * *")}, "bad minute"),
    ]:
        error = answer(world, send(node, b"a", **when)).error
        assert (expected in error.message, error.outcome) == (True, pb.NOT_APPENDED), error
    assert replica_of(node).partition.timers.stored() is None


@pytest.mark.sweep(quick=0)
def test_a_fetch_from_disk_does_not_read_through_a_long_run_of_timers(monkeypatch):
    monkeypatch.setattr(reads, "SKIPPED_BYTES_MAX", 1000)
    world, _ = with_topic()
    node = leader(world)
    acked(world, produce(node, batch([b"before"])))
    for _ in range(reads._SLICE_ENTRIES_MAX):  # the limit is checked after each slice
        store(world, b"x" * 2000, delay_ms=[HOUR_MS])
    acked(world, produce(node, batch([b"after"])))
    replica_of(node).log.drop_tail()
    assert len(fetched(world, fetch(node, 0)).rows.records) == 1
    assert visible(world) == [b"before", b"after"]


def test_on_a_full_disk_a_queue_gets_its_delayed_messages_as_it_is_drained():
    world = with_queue(founded())
    for delay_ms in (500, 800):
        store(world, b"%d" % delay_ms, delay_ms=[delay_ms])
    leader(world).broker.gate.disk_full = "full"
    work(world, worker := Worker(world, 2), seconds=1.5)
    assert [job.value for job in worker.jobs] == [b"500"]
    worker.jobs[0].ack()
    work(world, worker)
    assert worker.jobs[-1].value == b"800"


def test_delayed_messages_drain_when_the_disk_is_full_a_second_time(monkeypatch):
    monkeypatch.setattr(exemptions, "DISK_FREE_BYTES_MIN", 60_000)
    world = with_queue(founded())
    worker, gate = Worker(world, 2), leader(world).broker.gate
    for value in (b"a", b"b" * 20_000):
        store(world, value, delay_ms=[500])
        world.run(0.1)
        gate.disk_full = "full"
        work(world, worker, seconds=1.5)
        assert len(worker.jobs[-1].value) == len(value)
        worker.jobs[-1].ack()
        work(world, worker)
        gate.disk_full = None


def test_a_search_wakes_nobody_and_believes_no_deposed_leader():
    def search(nodes):
        request = pb.FindSchedulesRequest(name="s")
        answers = [node.broker.parts.scheduling.find_schedules(request, "t".__eq__) for node in nodes]
        return [[one.cron for one in found.schedules] for found in confirmed_leaders(answers).values()]

    world, _ = with_topic()
    for name in "s", "other":
        store(world, b"", schedule=pb.Schedule(name=name, cron="0 0 1 1 *"))
    old = leader(world)
    followers = others(world, old)
    world.run_until(lambda: replica_of(old).raft.quiesced, 5, "the group stays awake")
    assert search([old, *followers]) == search([old, followers[0]]) == [["0 0 1 1 *"]]
    assert search([old]) == search(followers) == []
    assert replica_of(old).raft.quiesced
    request = pb.FindSchedulesRequest(name="s")
    stale = old.broker.parts.scheduling.find_schedules(request, "t".__eq__)  # as if it had been paused from here on
    isolate(world, old)
    world.run_until(lambda: any(replica_of(node).ready_to_decide for node in followers), 10, "no new leader")
    (new,) = (node for node in followers if replica_of(node).leads)
    acked(world, send(new, b"", schedule=pb.Schedule(name="s", cron="0 0 2 2 *")))
    assert search(followers) == [["0 0 2 2 *"]]
    for node in followers:
        assert not confirmed_leaders([stale, node.broker.parts.scheduling.find_schedules(request, "t".__eq__)])


def test_a_pause_outlasts_a_put_and_restarts_and_its_runs_are_skipped(many_snapshots):
    def listed():
        node, request = leader(world), pb.ListSchedulesRequest(topic="t", record_of="s")
        return answer(world, call(node, node.broker.parts.scheduling.list_schedules, request))

    world, _ = with_topic()
    store(world, b"old", schedule=pb.Schedule(name="s", cron="* * * * * *"))
    world.run(1.5)
    assert [resolve(world, pause_schedule=name) for name in "sx"] == [pb.ResolveResponse.CHANGED, NOT_FOUND]
    runs, last_run_ms = len(visible(world)), listed().schedules[0].last_run_ms
    store(world, b"new", schedule=pb.Schedule(name="s", cron="*/2 * * * * *"))
    for node in world.nodes.values():
        restart(world, node)
    world.run(4)
    (schedule,) = listed().schedules
    assert (schedule.paused, listed().record.value, len(visible(world))) == (True, b"new", runs)
    assert schedule.last_run_ms == last_run_ms > 0
    resolve(world, resume_schedule="s")
    world.run((listed().schedules[0].next_run_ms - world.clock.wall_ms()) / 1000 + 0.5)
    assert visible(world)[runs:] == [b"new"]
    assert_replicas_agree(world)


@pytest.mark.sweep(quick=0)
def test_a_manual_run_is_the_last_run_on_every_replica_and_moves_no_regular_one(many_snapshots):
    def listed():
        node = leader(world)
        request = pb.ListSchedulesRequest(topic="t")
        return answer(world, call(node, node.broker.parts.scheduling.list_schedules, request)).schedules[0]

    world, _ = with_topic()
    store(world, b"", schedule=pb.Schedule(name="s", cron="@yearly"))
    before = listed()
    began_ms = world.clock.wall_ms()
    assert [resolve(world, note_run_of_schedule=name) for name in "sx"] == [pb.ResolveResponse.CHANGED, NOT_FOUND]
    for node in world.nodes.values():
        restart(world, node)
    world.run(4)
    assert listed().last_run_ms == pytest.approx(began_ms, abs=1000)
    assert (before.last_run_ms, listed().next_run_ms) == (0, before.next_run_ms)
    assert_replicas_agree(world)


def test_pages_list_each_delayed_message_once_and_no_other_timer(monkeypatch):
    monkeypatch.setattr(table, "BLOCKS_PER_STEP", 1)
    world, _ = with_topic()
    due = [world.clock.wall_ms() + HOUR_MS + world.rng.randrange(9) for _ in range(1100)]
    first = store(world, *(b"%d" % number for number in range(1100)), at_ms=due)
    store(world, b"half", checker="c")
    store(world, b"run", schedule=pb.Schedule(name="s", cron="@yearly"))
    resolve(world, cancel=first)
    replica_of(node := leader(world)).log.drop_tail()
    request, found = pb.ListDelayedRequest(topic="t"), []
    while request.after_timer_id or not found:
        page = answer(world, call(node, node.broker.parts.scheduling.list_delayed, request))
        assert page.messages
        found += [int(one.record.value) for one in page.messages]
        request.after_due_ms, request.after_timer_id = page.after_due_ms, page.after_timer_id
    assert found == sorted(range(1, 1100), key=due.__getitem__)


@pytest.mark.sweep(quick=0)
def test_delayed_messages_that_are_due_out_of_order_drain_on_a_full_disk(monkeypatch, many_snapshots):
    monkeypatch.setattr(exemptions, "DISK_FREE_BYTES_MIN", 12 * 80_000)
    world = with_queue(founded())
    for number in range(30):
        store(world, bytes(20_000), delay_ms=[2000 + 100 * number if number % 4 == 1 else HOUR_MS])
    worker, log = Worker(world, 2), replica_of(leader(world)).log
    leader(world).broker.gate.disk_full, began_with, done = "full", log.size_bytes, 0
    for _ in range(600):
        worker.step()
        world.run(0.2)
        assert log.size_bytes < began_with + 2 * 80_000 + (256 << 10)
        while worker.jobs:
            worker.jobs.pop().ack()
            done += 1
        if done == 8:
            break
    assert (done, replica_of(leader(world)).partition.timers.delayed) == (8, 22)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("delay_ms", [10, HOUR_MS, 1, 20])
def test_purging_delayed_messages_cancels_each_that_has_not_fired(delay_ms, monkeypatch):
    monkeypatch.setattr(service, "CANCELS_MAX", 3)
    world, _ = with_topic()
    half = store(world, b"half", checker="c")
    store(world, *[b"x"] * 10, delay_ms=[delay_ms] * 10)
    node, request, responses = leader(world), pb.ResolveRequest(topic="t", cancel_delayed=True), []
    while not responses or responses[-1].more:
        responses.append(answer(world, call(node, node.broker.parts.scheduling.resolve, request)))
    node.crash()
    world.run(4)
    assert resolve(world, commit=half) == SENT
    world.run(0.5)
    assert visible(world) == [b"x"] * (10 - sum(one.cancelled for one in responses)) + [b"half"]


def test_purging_takes_no_delayed_message_from_another_queue():
    world = with_queue(founded())
    node, request = leader(world), pb.ResolveRequest(topic="t", cancel_delayed=True)
    call_queues(world, node, "change_queue", pb.CreateQueueRequest(name="audit", topic="t", start_offsets=[0]))
    store(world, b"x", delay_ms=[HOUR_MS])
    assert answer(world, call(node, node.broker.parts.scheduling.resolve, request)).error.code == pb.INVALID_REQUEST
    assert replica_of(node).partition.timers.delayed == 1


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(2))
def test_runs_are_skipped_while_one_is_pending_through_restarts_and_a_new_put(seed, many_snapshots):
    def runs():
        return replica_of(leader(world)).high_watermark - 1

    world = with_queue(founded(seed))
    schedule = pb.Schedule(name="s", cron="* * * * * *", skip_if_pending=True)
    acked(world, produce(leader(world), batch([b"other"])))
    put_ms = world.clock.wall_ms()
    store(world, b"old", schedule=schedule)
    world.run(3)
    store(world, b"new", schedule=schedule)
    for node in world.nodes.values():
        world.run(world.rng.random())
        restart(world, node)
    leader(world)
    work(world, worker := Worker(world, 1, 5), seconds=3)
    other, run = worker.jobs
    assert (other.schedule, other.due, run.schedule, runs()) == (None, None, "s", 1)
    assert run.due.microsecond == 0
    assert 0 <= run.due.timestamp() * 1000 - put_ms <= 1100
    run.nack(delay=1.5)
    work(world, worker, seconds=2)
    assert (worker.jobs[-1].attempt, runs()) == (2, 1)
    worker.jobs[-1].ack()
    work(world, worker, seconds=3)
    assert (worker.jobs[-1].value, runs()) == (b"new", 2), "another unsettled message holds nothing back"
    resolve(world, pause_schedule="s")
    world.run(1)
    assert_replicas_agree(world)
    (stored,) = replica_of(leader(world)).partition.timers.schedules.values()
    assert stored.skipped >= 7


@pytest.mark.sweep(quick=0)
def test_a_skipped_run_holds_up_neither_another_schedule_nor_another_queue():
    world, _ = with_topic()
    skipping = pb.Schedule(name="s", cron="* * * * * *", skip_if_pending=True)
    refused = answer(world, send(leader(world), b"s", schedule=skipping))
    assert refused.error.code == pb.INVALID_REQUEST
    call_queues(world, leader(world), "change_queue", pb.CreateQueueRequest(name="idle", topic="t"))
    with_queue(world, "t")
    store(world, b"plain", schedule=pb.Schedule(name="plain", cron="* * * * * *"))
    store(world, b"s", schedule=skipping)
    work(world, worker := Worker(world, 1, 20), seconds=3.2)
    (run,) = [job for job in worker.jobs if job.schedule == "s"]
    assert visible(world).count(b"plain") >= 3
    run.ack()
    work(world, worker, seconds=2.2)
    assert visible(world).count(b"s") == 2


@pytest.mark.sweep(quick=0)
def test_a_readers_following_queue_neither_ends_skipping_nor_prevents_a_purge():
    world, policy = with_queue(founded()), {"follows_retention": True, "ttl_ms": 1, "dead_letters": ""}
    call_queues(world, leader(world), "change_queue", pb.CreateQueueRequest(name="reader", topic="t", policy=policy))
    store(world, b"s", schedule=pb.Schedule(name="s", cron="* * * * * *", skip_if_pending=True))
    store(world, b"purged", delay_ms=[2000])
    resolve(world, cancel_delayed=True)
    world.run(4)
    assert visible(world) == [b"s"]
