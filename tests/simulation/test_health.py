"""Findings and metrics agree on backups, dead letters, missing workers and half messages."""

import random

import pytest

from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.queues.replicated.recent_letters import RecentLetters
from quorumlog.node.queues.replicated.state import QueueState
from quorumlog.node.telemetry.metrics import Metric
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.backup_pb2 import RecordBackupRequest
from quorumlog.proto.internal_pb2 import QueueUpdate
from tests.simulation.helpers import backup
from tests.simulation.helpers.dead_letters import kill, redrive
from tests.simulation.helpers.findings import reported
from tests.simulation.helpers.queues import Worker, send, small, transfer, with_queue, work  # noqa: F401
from tests.simulation.helpers.scheduling import resolve, set_clocks, store
from tests.simulation.helpers.topics import controller
from tests.simulation.scenes import answer, founded, restart, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

HOUR = 3600


def test_an_unfinished_restore_is_a_problem():
    world = backup.restoring(1)
    assert reported(world, "restore", Metric.RESTORING) == (["PROBLEM"], 1)
    backup.import_cluster(world, finish={})
    assert reported(world, "restore", Metric.RESTORING) == ([], 0)


def record(world, number, hours_old, warn_after_hours=2):
    last = pb.LastBackup(number=number, warn_after_ms=warn_after_hours * HOUR * 1000)
    request = RecordBackupRequest(backup=last, age_ms=hours_old * HOUR * 1000)
    return answer(world, backup.call(controller(world), "record_backup", request)).error.code


def test_the_age_of_the_last_backup_outlasts_restarts():
    world, _ = with_topic()
    assert reported(world, "backup", Metric.BACKUP_MISSING) == ([], 0)
    set_clocks(world, 27 * HOUR)
    assert reported(world, "backup", Metric.BACKUP_MISSING) == (["INFO"], 3)
    assert not record(world, 1, hours_old=1)
    assert not record(world, 2, hours_old=5)  # a slower run, into another folder
    assert reported(world, "backup", Metric.BACKUP_AGE) == ([], pytest.approx(3 * HOUR, abs=30))
    for node in world.nodes.values():
        restart(world, node)
    world.run(2)
    set_clocks(world, 29 * HOUR)
    assert reported(world, "backup", Metric.BACKUP_OVERDUE) == (["WARNING"], 3)
    assert not record(world, 3, hours_old=1, warn_after_hours=0)
    assert reported(world, "backup", Metric.BACKUP_OVERDUE) == ([], 0)
    (loaded := Catalogue()).restore(controller(world).broker.catalogue.snapshot())
    assert loaded.last_backup.number == 3


def test_new_dead_letters_stand_out_from_old_ones():
    kill(world := with_queue(founded()), b"a", b"b")
    assert reported(world, "queue t.dead", Metric.NEW_DEAD) == (["WARNING"], 2)
    transfer(world, "t")
    world.run(1)
    assert reported(world, "queue t.dead", Metric.NEW_DEAD) == (["WARNING"], 2)
    set_clocks(world, 2 * HOUR)
    assert reported(world, "queue t.dead", Metric.QUEUE_UNATTENDED) == (["INFO"], 0)
    kill(world, b"c")
    assert reported(world, "queue t.dead", Metric.NEW_DEAD) == (["WARNING"], 1)
    for node in world.nodes.values():
        restart(world, node)
    set_clocks(world, 2 * HOUR)
    world.run(3)
    assert reported(world, "queue t.dead", Metric.NEW_DEAD) == (["WARNING"], 1)
    redrive(world)
    assert reported(world, "queue t.dead", Metric.NEW_DEAD).severities == []


def test_a_dead_letter_is_new_for_an_hour():
    recent = RecentLetters()
    for now in 0, 30, 1800:
        recent.add({now // 60: 1})
    assert [recent.total(now * 1000) for now in (HOUR - 1, HOUR, 2 * HOUR)] == [3, 1, 0]


def test_a_snapshot_has_the_same_recent_dead_letters_however_clocks_jump():
    rng, state = random.Random(1), QueueState(1, 0)
    for _ in range(200):
        state.apply(QueueUpdate(dead_by_minute={(minute := rng.randrange(200)): 1}))
        (loaded := QueueState(1, 0)).apply(state.stored())
        assert loaded.stored() == state.stored()
        assert loaded.recent_dead.total(minute * 60_000) == state.recent_dead.by_minute.total() > 0


def test_a_backlog_without_a_worker():
    send(world := with_queue(founded()), b"a", b"b")
    assert reported(world, "queue t[0]", Metric.QUEUE_UNATTENDED) == ([], 0)
    set_clocks(world, HOUR)
    assert reported(world, "queue t[0]", Metric.QUEUE_UNATTENDED) == (["WARNING"], 2)
    work(world, Worker(world, 1, 1))
    assert reported(world, "queue t[0]", Metric.QUEUE_UNATTENDED) == ([], 0)


def test_an_unresolved_half_message():
    half = store(world := with_topic()[0], b"x", checker="shop")
    assert reported(world, "t[0]", Metric.HALF_OVERDUE) == ([], 0)
    set_clocks(world, HOUR)
    assert reported(world, "t[0]", Metric.HALF_OVERDUE) == (["WARNING"], 1)
    resolve(world, commit=half)
    assert reported(world, "t[0]", Metric.HALF_OVERDUE) == ([], 0)
