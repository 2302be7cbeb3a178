"""`max_running_per_key` and `fair_by` with whole workers, several partitions and leaders that die."""

import asyncio
from collections import Counter

import pytest

from quorumlog import DeliveryFailed, InvalidRequest
from quorumlog.node.broker.queues import key_order
from quorumlog.proto.murmur2 import partition_for_key
from tests.outages.long_jobs import running, with_queue
from tests.outages.scenes import play
from tests.outages.working import until

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

LIMITED = {"fair_by": "key", "max_running_per_key": 2}


async def send(client, keys, **options):
    async with client.producer() as producer:
        for key in keys:
            await producer.send("q", b"", key=key, **options)


class Gauge:
    """A handler of jobs or batches that notes how many of a key run at once."""

    def __init__(self, seconds):
        self.running = Counter()
        self.most = 0
        self.started = []
        self._seconds = seconds

    async def handle(self, given):
        keys = [job.key for job in (given if isinstance(given, list) else [given])]
        self.started += keys
        self.running.update(keys)
        self.most = max(self.most, *(self.running[key] for key in keys))
        await asyncio.sleep(self._seconds)
        self.running.subtract(keys)


def test_the_limit_holds_on_several_partitions_while_a_leader_dies():
    gauge = Gauge(seconds=1.5)

    async def act(scene):
        client = scene.client
        await client.queues.create("q", partitions=2, **LIMITED)
        await send(client, [b"a", b"b", b"c", b"d"] * 8)
        async with running(client, gauge.handle, concurrency=8), running(client, gauge.handle, concurrency=8):
            await until(lambda: len(gauge.started) > 8)
            with scene.fault("dead", scene.leader("q", 0)):
                await until(lambda: len(gauge.started) >= 32 and not gauge.running.total(), seconds=30)
        assert gauge.most == 2

    play(act)


def test_batches_above_the_limit_start_with_what_they_may_have():
    gauge = Gauge(seconds=0.05)

    @with_queue(remember=None, **LIMITED)
    async def _(client):
        await send(client, [b"a"] * 10)
        async with running(client, gauge.handle, batch_size=16), running(client, gauge.handle, batch_size=16):
            await until(lambda: len(gauge.started) == 10, seconds=2)
        assert gauge.most == 2


def test_a_limit_that_is_set_later_applies_to_workers_whose_prefetch_has_grown():
    gauge = Gauge(seconds=0.002)

    @with_queue(remember=None)
    async def _(client):
        await send(client, [b"a"] * 1500)
        async with running(client, gauge.handle, concurrency=4):
            await until(lambda: len(gauge.started) > 200)
            await client.queues.alter("q", **LIMITED)
            await asyncio.sleep(0.2)
            gauge.most = 0
            await asyncio.sleep(0.2)
            assert gauge.most == 2


@pytest.mark.parametrize("options", [{}, {"concurrency": 2}, {"batch_size": 2}])
@pytest.mark.parametrize("seconds", [pytest.param(0.02, marks=pytest.mark.sweep(quick=0)), 0.5])
def test_a_burst_on_other_partitions_does_not_starve_a_small_tenant(options, seconds):
    gauge = Gauge(seconds)
    tenants = {partition_for_key(key, 3): key for key in (b"%d" % number for number in range(20))}
    small = tenants.pop(2)

    @with_queue(remember=None, partitions=3, fair_by="key")
    async def _(client):
        await send(client, [*tenants.values()] * 200)
        async with running(client, gauge.handle, **options):
            await until(lambda: len(gauge.started) > 4)
            await send(client, [small] * 5)
            gauge.started.clear()
            await until(lambda: gauge.started.count(small) == 5)
            assert len(gauge.started) <= 30


async def drain(client, count):
    async with client.worker("q") as worker:
        for _ in range(count):
            await (await worker.get()).ack()


def test_what_would_put_a_limited_key_into_two_partitions_is_refused():
    @with_queue(remember=None, partitions=2, fair_by="key")
    async def _(client):
        for _ in range(2):  # the second time, the first limit must have left no trust in the partitioner behind
            for partition in range(2):
                await send(client, [b"a"], partition=partition)
            with pytest.raises(InvalidRequest, match="partitions 0 and 1"):
                await client.queues.alter("q", max_running_per_key=2)
            await drain(client, 2)
            await send(client, [b"a"], partition=1 - partition_for_key(b"a", 2))
            await client.queues.alter("q", max_running_per_key=2)
            with pytest.raises(DeliveryFailed) as refused:
                await send(client, [b"a"])
            assert refused.value.code == "KEY_OUT_OF_ORDER"
            with pytest.raises(InvalidRequest, match="max_running_per_key"):
                await client.topics.add_partitions("q", total=3)
            await drain(client, 1)
            for _ in range(3):
                await send(client, [b"a"])
            await drain(client, 3)
            await client.queues.alter("q", max_running_per_key=None)


def test_a_large_backlog_from_before_partitions_were_added_gets_no_limit(monkeypatch):
    monkeypatch.setattr(key_order, "RECORDS_MAX", 2)

    @with_queue(remember=None)
    async def _(client):
        await send(client, [b"a"] * 3)
        await client.topics.add_partitions("q", total=2)
        with pytest.raises(InvalidRequest, match="too many messages"):
            await client.queues.alter("q", **LIMITED)
        await drain(client, 3)
        await client.queues.alter("q", **LIMITED)


def test_an_attached_queue_cannot_begin_with_a_limited_key_in_two_partitions():
    async def act(scene):
        async with scene.client.producer() as producer:
            for partition in range(2):
                await producer.send("t", b"", key=b"a", partition=partition)
        with pytest.raises(InvalidRequest, match="max_running_per_key"):
            await scene.client.queues.create("q", topic="t", **LIMITED)
        await scene.client.queues.create("q", topic="t", start="latest", **LIMITED)

    play(act, nodes=1)
