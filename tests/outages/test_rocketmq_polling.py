"""How the RocketMQ bridge reads many partitions, on whole servers under virtual time."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from quorumlog.aio.cluster import Deadline
from quorumlog.chaos.outages.sites import CLIENTS
from quorumlog.errors import UnknownQueue
from quorumlog.node.api.queues import QueuesApi
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.tools.bridges.rocketmq import consuming, control, filters, polling
from quorumlog.tools.bridges.rocketmq.accounts import Account, Caller
from quorumlog.tools.bridges.rocketmq.background import Background
from quorumlog.tools.bridges.rocketmq.subscriptions import Subscriptions, queue_of
from quorumlog.util.clock import monotonic
from tests.outages.scenes import SOON_SECONDS, broker_of, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

PARTITIONS = 24


@pytest.fixture
def served(monkeypatch):
    """Counts the calls that the nodes serve."""

    def count(name, method):
        def counting(*arguments):
            counts[name] += 1
            return method(*arguments)

        monkeypatch.setattr(QueuesApi, name, counting)

    counts = Counter()
    for name in "watch_queue", "receive", "settle":
        count(name, getattr(QueuesApi, name))
    return counts


class Group:
    def __init__(self, subscription, producer):
        self.subscription, self.producer = subscription, producer
        self.queue = subscription.poller.remote.queue

    async def send(self, partitions, value=b"x"):
        for partition in partitions:
            await self.producer.send("wide", value, partition=partition)
        await self.producer.flush()

    async def poll(self, count=8, seconds=SOON_SECONDS):
        got = await self.subscription.receive([], count, 600_000, seconds, Deadline(seconds + 3))
        assert len(got) <= count
        assert all(one.attempt == 1 for one in got)
        return [one.partition for one in got]

    async def take(self, total):
        got = []
        while len(got) < total:
            got += (batch := await self.poll())
            assert batch
        return sorted(got)


@asynccontextmanager
async def group_in(scene):
    await scene.client.topics.create("wide", partitions=PARTITIONS)
    subscriptions = Subscriptions(scene.client._cluster, background := Background())
    async with scene.client.producer() as producer:
        yield Group(await subscriptions.get("g", "wide", [], Deadline(SOON_SECONDS)), producer)
    await background.close()


def test_calls_grow_with_messages_and_not_with_partitions_or_consumers(served):
    async def act(scene):
        async with group_in(scene) as group:
            polls = asyncio.gather(*(group.poll(seconds=3) for _ in range(50)))
            await asyncio.sleep(2)
            assert served == {"watch_queue": 3}
            await group.send([7])
            assert list(filter(None, await polls)) == [[7]]
            assert served["receive"] <= 2

            served.clear()
            await group.send(range(PARTITIONS))
            sizes = []
            while batch := await group.poll(seconds=0.5):
                sizes.append(len(batch))
            assert (sum(sizes), max(sizes)) == (PARTITIONS, 8)
            assert (served["settle"], served["receive"] <= 1.5 * PARTITIONS) == (0, True)

            waiting = asyncio.ensure_future(group.poll())
            await scene.client.queues.delete(group.queue.name)
            with pytest.raises(UnknownQueue):
                await waiting

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_backlog_does_not_hold_up_other_partitions():
    async def act(scene):
        async with group_in(scene) as group:
            await group.send([0] * 2000)
            await group.poll()
            await group.send(range(1, PARTITIONS))
            await asyncio.sleep(0.5)
            assert set(await group.take(100)) == set(range(PARTITIONS))

    play(act)


@pytest.mark.sweep(quick=0)
def test_slow_answers_do_not_cause_leases_that_are_given_back(served):
    async def act(scene):
        async with group_in(scene) as group:
            await group.send(sent := [*range(PARTITIONS)] * 4)
            for machine in scene.site.machines:
                scene.site.network.delays[CLIENTS, machine.host] = lambda: 0.35
            got = await group.take(32)
            served.clear()
            assert sorted(got + await group.take(len(sent) - len(got))) == sorted(sent)
            assert not served["settle"]

    play(act)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("fault", ["blocked", "powerless"])
def test_a_silent_node_costs_no_message(fault):
    async def act(scene):
        async with group_in(scene) as group:
            await group.send(sent := [*range(PARTITIONS)] * 2)
            got = await group.take(16)
            with scene.fault(fault, scene.leader("wide")):
                assert sorted(got + await group.take(len(sent) - len(got))) == sorted(sent)

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_stuck_partition_is_skipped_without_a_busy_loop(served, monkeypatch):
    async def act(scene):
        async with group_in(scene) as group:
            await group.send(range(PARTITIONS))
            broker = broker_of(scene.leader("wide"))
            stuck = broker.parts.queues.find(group.subscription.poller.remote.source(0), pytest.fail)
            monkeypatch.setattr(stuck, "_deliver", lambda _: False)
            assert await group.take(PARTITIONS - 1) == [*range(1, PARTITIONS)]
            assert await group.poll(seconds=1) == []  # meanwhile the backoff reaches its longest pause
            served.clear()
            assert await group.poll(seconds=2) == []
            assert served.total() < 20
            monkeypatch.delattr(stuck, "_deliver")
            stuck.wake()
            assert await group.poll() == [0]

    play(act)


@pytest.mark.sweep(quick=0)
def test_large_messages_make_small_batches(served, monkeypatch):
    async def act(scene):
        async with group_in(scene) as group:
            await group.send([0])
            await group.take(1)
            await group.send(range(PARTITIONS), bytes(1000))
            await asyncio.sleep(0.5)
            assert len(got := await group.poll(16)) <= 3
            await asyncio.sleep(0.5)
            served.clear()
            assert sorted(got + await group.take(PARTITIONS - len(got))) == [*range(PARTITIONS)]
            assert not served["settle"]

    monkeypatch.setattr(polling, "BATCH_BYTES", 2500)
    play(act)


@pytest.mark.sweep(quick=0)
def test_a_busy_native_worker_gives_up_the_jobs_that_it_has_not_started():
    async def act(scene):
        async with group_in(scene) as group, scene.client.worker(group.queue.name, prefetch=10) as worker:
            await group.send([0] * 5)
            running = await worker.get()
            assert await group.take(4) == [0] * 4
            await running.ack()

    play(act)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("slow_tags", [["old"], []])
def test_a_tag_stays_until_the_consumers_of_all_bridges_have_dropped_it(monkeypatch, slow_tags):
    async def take(bridge, tags, count, seconds):
        got = await bridge.receive(tags, count, 600_000, seconds, Deadline(seconds + 3))
        return [row.value for row in got.values()]

    async def act(scene):
        client, background = scene.client, Background()
        await client.topics.create("u", partitions=1)
        one, other = [
            await Subscriptions(client._cluster, background).get("g", "u", slow_tags, Deadline(SOON_SECONDS))
            for _ in range(2)
        ]
        sent, got = [b"%d" % number for number in range(12)], []
        async with client.producer() as producer:
            for value in sent:
                await producer.send("u", value, tag="old")
            await producer.flush()
            new = background.start(take(one, ["new"], 4, 60))
            for _ in range(2 * len(sent)):
                if len(got) < len(sent):
                    got += await take(other, slow_tags, 1, 1)
                    await asyncio.sleep(0.5)
            assert sorted(got) == sorted(sent)

            for tag in "old", "old", "new":
                await producer.send("u", tag.encode(), tag=tag, key=b"same")
        assert await new == [b"new"]
        assert list((await client.queues.describe(one.poller.remote.queue.name)).tags) == ["new"]
        await background.close()

    monkeypatch.setattr(filters, "GRACE_SECONDS", 2)
    play(act, nodes=1)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("known_by", ["a receive call", "its settings"])
def test_a_busy_consumer_keeps_its_tag_until_it_leaves(monkeypatch, known_by):
    async def receive(caller, tag, seconds):
        responses = []

        async def write(response):
            responses.append(response)

        request = mq.ReceiveRequest(group=group, route={"topic": topic}, filter={"text": tag}, count=1)
        request.lease.seconds = 600
        await consuming.receive(caller._replace(deadline=Deadline(seconds)), request, write)
        return [one.message.body for one in responses if one.HasField("message")]

    async def act(scene):
        async def poll_for_new(seconds):
            until = Deadline(seconds)
            while not until.passed:
                assert await receive(idle, "new", 1) == []
                for caller in idle, busy:
                    caller.account.session("heartbeat")
                    caller.account.tick(monotonic())

        await scene.client.topics.create("u", partitions=1)
        bridges = [Account(scene.client) for _ in range(2)]
        idle, busy = (Caller(one, one.session("heartbeat"), Deadline(None)) for one in bridges)
        assert await receive(busy, "old", 1) == []
        if known_by == "its settings":  # as after a restart of its bridge
            busy.session.subscribed.clear()
            consumer = {"group": group, "subscriptions": [{"topic": topic, "filter": {"text": "old"}}]}
            control._complete(busy.session, mq.Settings(kind=mq.SIMPLE_CONSUMER, consumer=consumer))
        for value in b"first", b"second":
            await (await idle.account.producer.send("u", value, tag="old"))
        await poll_for_new(4 * filters.GRACE_SECONDS)
        assert sorted((await scene.client.queues.describe(queue_of("g", "u"))).tags) == ["new", "old"]
        assert await receive(busy, "old", 8)

        await control.terminate(busy, mq.Empty())
        await poll_for_new(5 * filters.GRACE_SECONDS)
        assert list((await scene.client.queues.describe(queue_of("g", "u"))).tags) == ["new"]
        for one in bridges:
            await one._background.close()
            await one.producer.close()

    group, topic = {"text": "g"}, {"text": "u"}
    monkeypatch.setattr(filters, "GRACE_SECONDS", 4)
    play(act, nodes=1)
