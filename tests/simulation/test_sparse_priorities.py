"""Queues whose priorities lie scattered in a backlog that is larger than their memory."""

import random
from dataclasses import replace

import pytest

from quorumlog.node.broker.leadership import balancer
from quorumlog.node.broker.queues import cache
from quorumlog.node.broker.queues import log as queue_log
from quorumlog.node.queues.priorities import reader
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.rows import BatchRows, rows_to_batch
from tests.simulation.helpers.costs import calls_of
from tests.simulation.helpers.queues import SOURCE, Worker, call, transfer, with_queue, work
from tests.simulation.scenes import FAST, acked, founded, leader, produce

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

ROW_BYTES = 240


def with_memory_for(rows, monkeypatch, **policy):
    monkeypatch.setattr(balancer, "BALANCE_SECONDS", 1000.0)  # it would move a leader back in the middle of a call
    monkeypatch.setattr(cache, "CACHE_BYTES_MAX", 20_000)
    monkeypatch.setattr(cache, "OPENED_BYTES_MAX", 0)
    monkeypatch.setattr(queue_log, "UNDECODED_READ_BYTES", 5000)
    monkeypatch.setattr(reader, "STRETCH_BYTES_MIN", 5000)
    world = with_queue(founded(pace=replace(FAST, ack_linger_seconds=0)), **policy)
    for node in world.nodes.values():
        node.broker.parts.queues.usage.kept.size_bytes_max = rows * ROW_BYTES
    return world


def send(world, priorities, first):
    """Store one batch, and return the priority of each value."""
    by_value = {b"%d" % number: priority for number, priority in enumerate(priorities, first)}
    rows = [
        {"value": value, "headers": [{"name": "ql-priority", "value": b"%d" % one}]} for value, one in by_value.items()
    ]
    acked(world, produce(leader(world), rows_to_batch(pb.Rows(records=rows), 1)))
    return by_value


def budgets(world):
    return [node.broker.parts.queues.usage.kept for node in world.nodes.values()]


def test_a_job_is_decoded_about_once_and_a_pass_serves_many_priorities(monkeypatch):
    world, rng, waiting = with_memory_for(500, monkeypatch, max_priority=49), random.Random(1), {}
    for first in range(0, 3000, 100):
        waiting |= send(world, rng.choices(range(50), k=100), first)
    world.run(0.2)
    decoded = calls_of(monkeypatch, BatchRows, "decode")
    picks = calls_of(monkeypatch, BatchRows, "pick")
    worker = Worker(world, 1, prefetch=200)
    for done in range(0, 3000, 200):
        while len(worker.jobs) < done + 200:
            work(world, worker, seconds=0.02)
        for job in worker.jobs[done:]:
            job.ack()
        assert max(one.size_bytes for one in budgets(world)) <= 500 * ROW_BYTES
    assert [job.value for job in worker.jobs] == sorted(waiting, key=waiting.get, reverse=True)
    assert sum(stop - start for start, stop in decoded) < 1.2 * 3000
    assert len(picks) < 30 * 10  # 30 batches, which 50 priorities would each read
    assert [(one.size_bytes, one.users) for one in budgets(world)] == [(0, {})] * 3


def test_a_new_leader_indexes_the_backlog_before_a_worker_comes(monkeypatch):
    world, rng, waiting = with_memory_for(500, monkeypatch, max_priority=49), random.Random(1), {}
    for first in range(0, 3000, 100):
        waiting |= send(world, rng.choices(range(50), k=100), first)
    world.run(1.5)
    transfer(world, "t")
    world.run(1)
    decoded = calls_of(monkeypatch, BatchRows, "decode")
    worker = Worker(world, 1, prefetch=200)
    while len(worker.jobs) < 200:
        work(world, worker, seconds=0.02)
    assert [job.value for job in worker.jobs] == sorted(waiting, key=waiting.get, reverse=True)[:200]
    assert sum(stop - start for start, stop in decoded) < 1000


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(6))
def test_the_order_holds_whatever_is_kept(monkeypatch, seed):
    rng = random.Random(seed)
    world = with_memory_for(rng.choice((0, 5, 100)), monkeypatch, max_priority=255)
    if seed % 2:  # every read goes to the disk
        monkeypatch.setattr(queue_log, "cached_records", lambda *_: None)
    levels = (0, 1, 2, 7, 100, 254, 255)  # the highest share their marks in the index with the lowest
    waiting, sent = {}, 0
    for step in range(60):
        action = "send" if step < 8 else rng.choice(("send", "take", "take", "take", "release", "transfer", "purge"))
        if action == "send":
            count = rng.choice((1, 40, 80))
            waiting |= send(world, rng.choices(levels, k=count), sent)
            sent += count
        elif action == "transfer" and rng.random() < 0.5:
            transfer(world, "t")
        elif action == "purge" and rng.random() < 0.2:
            call(world, leader(world), "purge_queue", SOURCE)
            waiting.clear()
        elif action in ("take", "release"):
            world.run(0.3)
            got = call(world, leader(world), "receive", pb.ReceiveRequest(source=SOURCE, max_messages=30)).deliveries
            values = [record.value for record in got.records]
            assert values == sorted(waiting, key=waiting.get, reverse=True)[: max(1, len(values))]
            settling = pb.SettleRequest(source=SOURCE)
            for serial, record in enumerate(got.records, got.first_serial):
                lease = pb.Lease(offset=record.offset, leader_epoch=got.leader_epoch, serial=serial)
                settling.settlements.add(lease=lease, action="ACK" if action == "take" else "RELEASE")
                if action == "take":
                    del waiting[record.value]
            assert not call(world, leader(world), "settle", settling).refused
        assert all(0 <= one.size_bytes <= one.size_bytes_max for one in budgets(world))
        assert sum(bool(one.users) for one in budgets(world)) <= 1 or action == "transfer"
