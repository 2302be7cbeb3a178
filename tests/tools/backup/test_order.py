"""Seeded work runs between the requests of a backup. No restore has an ack or commit without the work before it."""

import random
from contextlib import ExitStack, suppress

import pytest

from quorumlog.errors import QuorumlogError
from quorumlog.proto.internal_pb2 import ClusterSnapshot
from quorumlog.tools.backup.order import checkpoint_order
from quorumlog.tools.backup.remote import Remote
from tests.harness.cluster import Cluster
from tests.tools.backup.backups import backup, values

pytestmark = pytest.mark.processes

JOBS = [b"%d" % number for number in range(400)]


class Work:
    """Each job passes from the queue "todo" through "next" to a result. Topics are read in the order of their names."""

    def __init__(self, client, stack, rng):
        self.client, self.rng, self.steps, self.handles = client, rng, 0, []
        for name in ("a", "events", "z"):
            client.topics.create(name, partitions=1)
        client.queues.create("todo")
        client.queues.create("next", dead_letters="todo.dead")
        self.plain, *self.producers = (
            stack.enter_context(client.producer(transactional_id=name, linger=0)) for name in (None, "p", "q", "r")
        )
        for name in ("todo", "events"):
            self.plain.send_many(name, JOBS).result()
        self.todo, self.next = (stack.enter_context(client.worker(name)) for name in ("todo", "next"))
        self.events = stack.enter_context(client.consumer("events", group="g", commit="manual"))
        self.results = [("a", 0), ("z", 0)]
        self.delayed = {}
        self.move_reminder()

    def transact(self, value, *targets):
        producer = self.rng.choice(self.producers)
        with producer.transaction():
            for topic, partition in targets:
                producer.send(topic, value, partition=partition)

    def step(self):
        self.steps += 1
        # The first backup reads its checkpoints in steps 7 to 12.
        if self.steps == 7:
            self.client.topics.create("new", partitions=1)
            self.results.append(("new", 0))
        elif self.steps == 9:
            self.client.topics.add_partitions("a", total=2)
            self.results.append(("a", 1))
        job = self.todo.get(timeout=30)
        self.transact(job.value, ("next", 0))
        job.ack().result()
        job, result = self.next.get(timeout=30), self.results[-1]
        match self.rng.randrange(5):
            case 0:
                job.reject().result()
            case 1:
                self.delayed[job.value] = self.plain.send(result[0], job.value, delay="1h").result().handle
                job.ack().result()
            case _:
                self.transact(job.value, result)
                job.ack().result()
        self.transact(b"event " + next(self.events).value, *self.rng.sample(self.results, 2))
        self.events.commit()
        self.move_reminder()

    def move_reminder(self):
        self.handles.append(self.plain.send(self.rng.choice("az"), "reminder", delay="1h").result().handle)
        assert all(map(self.client.cancel, self.handles[-2:-1]))

    def check(self, restored):
        def pending(handle):
            with suppress(QuorumlogError):  # newer than the backup
                return restored.cancel(handle)

        topics = {topic.name for topic in restored.topics.list()} & {name for name, _ in self.results}
        results = [value for topic in topics for value in values(restored, topic)]
        waiting = [one.value for name in ("todo", "next", "todo.dead") for one in restored.queues.peek(name, limit=999)]
        delayed = [value for value, handle in self.delayed.items() if pending(handle)]
        assert set(JOBS) - {*results, *waiting, *delayed} == set()
        events = sorted(int(value.split()[1]) for value in results if value.startswith(b"event"))
        assert events == sorted([*range(len(events) // 2)] * 2), "each transaction is whole, and none is skipped"
        assert 0 < restored.groups.describe("g").offsets[0].offset <= len(events) // 2
        assert any(map(pending, self.handles))


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_full_and_an_incremental_backup_have_the_work_before_each_ack(seed, tmp_path, monkeypatch):
    checkpoint = Remote.checkpoint

    async def after_work(*given, release=False):
        if not release:
            work.step()
        return await checkpoint(*given, release=release)

    monkeypatch.setattr(Remote, "checkpoint", after_work)
    monkeypatch.setattr("quorumlog.tools.backup.remote.PARALLEL", 1)
    with Cluster(1) as old, old.connect() as client, ExitStack() as stack:
        work = Work(client, stack, random.Random(seed))
        assert backup("create", tmp_path, old) == backup("create", tmp_path, old) == 0
    for number in "12":
        with Cluster(1) as new, new.connect() as restored:
            assert backup("restore", tmp_path, new, "--number", number) == 0
            work.check(restored)


@pytest.mark.parametrize(("last", "warnings"), [("", 0), ("b", 1)])
def test_dead_letter_queues_are_read_before_the_queues_that_feed_them(last, warnings):
    cluster, notes = ClusterSnapshot(), []
    for name, target in {"a": "b", "b": "c", "c": last}.items():
        cluster.topics.add(name=name)
        cluster.queues.add(name=name, topic=name).policy.dead_letters = target
    order = list(checkpoint_order(cluster, notes))
    assert order == ([{"b"}, {"a", "c"}] if last else [{"c"}, {"b"}, {"a"}])
    assert len(notes) == warnings
