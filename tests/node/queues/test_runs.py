"""Scanning, delivering and acking in runs has the same outcome as one message at a time.

A *run* is many messages that a fast path handles in one go; see node/queues/runs.py.
"""

import random
from functools import partial
from itertools import product

import pytest

from quorumlog.node.queues import backlog, dispatcher, runs
from quorumlog.node.queues.leases import Leases
from quorumlog.node.queues.memory import DeliveryMemory
from quorumlog.node.queues.replicated import state
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.proto import client_pb2 as pb
from tests.node.queues.rig import Attached

pytestmark = pytest.mark.slow

POLICIES = {
    "plain": {},
    "keys": {"ordered_by_key": True},
    "coalesce": {"ordered_by_key": True, "coalesce": True, "ttl_ms": 9000},
    "priorities": {"max_priority": 3},
    "quorum": {"max_priority": 1, "quorum_priorities": True, "max_attempts": 0},
    "tags": {"tags": ["a"], "follows_retention": True},
    "limits": {"max_length": 150, "drop_head": True, "max_running": 90, "ttl_ms": 3000},
}


def send(queue, rng):
    """Append random records. Some are odd: large, keyless, of another tag, or with a TTL or a priority."""
    key_count = rng.choice((3, 40, 10_000))
    odd_share = rng.choice((0, 0.05, 0.5))
    for _ in range(rng.randrange(120)):
        is_large = rng.random() < odd_share / 4
        record = pb.Record(value=bytes(rng.choice((9000, 70_000)) if is_large else rng.randrange(9)))
        if rng.random() >= odd_share:
            key = b"%d" % rng.randrange(key_count)
            record.key = rng.choice((b"", *[key] * 30))  # one in 31 is empty
        record.headers.add(name="ql-tag", value=b"b" if rng.random() < odd_share else b"a")
        for name, value in ("ql-ttl-ms", b"500"), ("ql-priority", b"%d" % rng.randrange(9)):
            if rng.random() < odd_share:
                record.headers.add(name=name, value=value)
        queue.log.append(record, queue.clock.wall_ms())
    queue.dispatcher.wake()


def lease_of(message):
    epoch, serial = message.token
    return pb.Lease(offset=message.offset, leader_epoch=epoch, serial=serial, attempt=message.failures + 1)


def settle(pool, worker, rng, step):
    """Ack some or all of what the worker holds, and nack, release or keep the rest."""
    held = rng.sample(list(worker.holder.held.values()), len(worker.holder.held))
    acked = rng.choice((len(held), rng.randint(0, len(held))))
    acks = [message.offset for message in held[:acked]]
    acks += rng.choice(([], [], [], acks[:1], [rng.randrange(1000)]))  # repeated, or not its own
    request = pb.WorkRequest(acks=acks, credit=rng.randrange(120), sequence=step)
    action = rng.choice((None, "NACK", "RELEASE"))
    if action:
        for message in held[acked:]:
            request.settlements.add(lease=lease_of(message), action=action, delay_ms=0, to_back=step % 2)
    while worker.unwritten and rng.random() < 0.9:
        pool.on_written(worker)
    pool.on_request(worker, request)


def random_work(seed, policy):
    """Everything that workers are told, and the stored state after each step."""
    rng = random.Random(seed)
    seen = []
    absent = {}  # by worker id: the leases of those that have not reconnected since a change of leader
    queue = Attached(**{"max_attempts": 3, **policy})
    memory = DeliveryMemory(rng.choice((4 << 20, 1 << 30)))

    def on_response(worker_id, response):
        seen.append((worker_id, response.SerializeToString()))

    def reconnect(worker_id, leases, step):
        """Claim some leases with the first request, and settle any of them."""
        pool = queue.dispatcher.workers
        claim = pb.WorkOpen(worker_id=worker_id)
        claim.held.extend(leases[: rng.choice((len(leases), rng.randint(0, len(leases))))])
        worker = pool.attach(claim, partial(on_response, worker_id), memory)
        action = rng.choice(("ACK", "RENEW", "RELEASE", "RELEASE", "NACK"))
        settlements = [pb.Settlement(lease=one, action=action) for one in leases if rng.random() < 0.7]
        pool.on_request(worker, pb.WorkRequest(settlements=settlements, credit=rng.randrange(120), sequence=step))

    for step in range(1, 130):
        pool = queue.dispatcher.workers
        action = rng.choice(("send", "send", "ack", "ack", "ack", "join", "rare"))
        if action == "send":
            send(queue, rng)
        elif action == "join" and len(pool.streams) < 4:
            priority = int(rng.random() < 0.2)
            worker = pool.attach(pb.WorkOpen(worker_id=step), partial(on_response, step), memory, priority)
            worker.isolates = rng.random() < 0.5
        elif action == "ack":
            for worker in rng.sample(list(pool.streams.values()), rng.randint(0, len(pool.streams))):
                settle(pool, worker, rng, step)
        elif action == "rare" and rng.random() < 0.25:
            absent |= {one.worker_id: list(map(lease_of, one.holder.held.values())) for one in pool.streams.values()}
            queue.fail_over()
            memory.sent_bytes = 0
        elif action == "rare" and pool.streams and rng.random() < 0.4:
            worker = rng.choice(list(pool.streams.values()))
            pool.detach(worker)
            worker.release_memory()
        while absent and rng.random() < 0.6:
            reconnect(*absent.popitem(), step)
        queue.run(rng.choice((0, 0.1, 0.1, 2)))
        seen.append((queue.log.state.stored(), stats_of(queue.dispatcher), len(queue.dead)))
    return seen


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize(("seed", "policy"), list(product(range(4), POLICIES)))
def test_runs_have_the_same_outcome_as_single_messages(policy, seed, monkeypatch):
    for module in backlog, state:
        monkeypatch.setattr(module, "BLOCK_OFFSETS", 64)
    monkeypatch.setattr(dispatcher, "WINDOW_MAX", (8192, 50)[seed % 2])
    add = runs.Runs.add
    ack = Leases.ack
    lengths = []

    def add_and_note_length(*given, **more):
        lengths.append(add(*given, **more))
        return lengths[-1]

    def ack_one_by_one(self, holder, offsets):
        return [refused for offset in offsets for refused in ack(self, holder, [offset])]

    monkeypatch.setattr(runs.Runs, "add", add_and_note_length)
    in_runs = random_work(seed, POLICIES[policy])
    assert sum(lengths) > 100, "runs were used"

    # The same work again, with the three fast paths off.
    monkeypatch.setattr(runs.Runs, "add", lambda *_, **__: 0)
    monkeypatch.setattr(backlog.Backlogs, "_scan_run", lambda *_: 0)
    monkeypatch.setattr(Leases, "ack", ack_one_by_one)
    for got, expected in zip(in_runs, random_work(seed, POLICIES[policy]), strict=True):
        assert got == expected


def test_a_message_that_was_claimed_and_given_back_is_delivered_once():
    queue = Attached(max_attempts=9)
    memory = DeliveryMemory(1 << 30)

    def attach(worker_id, credit):
        pool = queue.dispatcher.workers
        worker = pool.attach(pb.WorkOpen(worker_id=worker_id), lambda _: None, memory, priority=0)
        pool.on_request(worker, pb.WorkRequest(credit=credit, sequence=1))
        queue.run(0.1)
        return worker

    for _ in range(20):
        queue.log.append(pb.Record(value=b"job"), queue.clock.wall_ms())
    queue.dispatcher.wake()
    leases = list(map(lease_of, attach(1, credit=20).holder.held.values()))
    queue.fail_over()
    queue.run(0.1)
    settlements = [pb.Settlement(lease=one, action=action) for action in ("RENEW", "RELEASE") for one in leases]
    queue.dispatcher.workers.on_request(attach(1, credit=0), pb.WorkRequest(settlements=settlements, sequence=2))
    queue.run(5)
    worker = attach(2, credit=50)
    assert sorted(worker.holder.held) == list(range(20))
    assert worker.credit == 50 - 20, "each message took credit once"
