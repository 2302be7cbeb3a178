"""`job.release(pause=)` on whole servers: no job that it covers starts until the delay has ended."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from quorumlog.errors import Fatal
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.util.clock import monotonic
from tests.outages.long_jobs import running, with_queue
from tests.outages.scenes import broker_of, play
from tests.outages.working import until

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

RETRY_AFTER = 8
ON_THE_WAY_SECONDS = 0.005
"""The workers of other clients hear of a pause within this time."""


async def send(client, keys, partitions=1):
    """Every partition gets jobs of each key."""
    async with client.producer() as producer:
        for number, key in enumerate(keys):
            await producer.send("q", b"", key=key, partition=number // 2 % partitions)


class Api:
    """Answers the first call for ada, from the 20th call on, with a Retry-After."""

    def __init__(self, pause, seconds):
        self.calls = []
        """The time, the client and the job of each."""
        self.refused_at = None
        self.refused_client = None
        self.done = Counter()
        self._pause = pause
        self._seconds = seconds

    def handler(self, client):
        async def handle(given):
            jobs = given if isinstance(given, list) else [given]
            self.calls += [(monotonic(), client, job) for job in jobs]
            await asyncio.sleep(self._seconds)
            for job in jobs:
                if self.refused_at is None and len(self.calls) >= 20 and job.key == b"ada":
                    self.refused_at = monotonic()
                    self.refused_client = client
                    self.calls = []
                    job.release(delay=RETRY_AFTER, pause=self._pause)
                else:
                    self.done[job.key] += 1

        return handle

    def keys_meanwhile(self):
        return {
            job.key
            for at, client, job in self.calls
            if (client != self.refused_client) * ON_THE_WAY_SECONDS <= at - self.refused_at < RETRY_AFTER
        }


@pytest.mark.parametrize(
    ("pause", "settings", "options", "seconds"),
    [
        ("key", {"fair_by": "key"}, {}, 0.001),  # the prefetch grows
        ("queue", {"partitions": 3}, {"concurrency": 2}, 0.05),
        ("key", {"partitions": 3}, {"prefetch": 10}, 0.05),
        ("key", {"fair_by": "key", "partitions": 2}, {"batch_size": 4, "prefetch": 12}, 0.05),
    ],
)
def test_no_worker_starts_a_job_that_it_had_fetched(pause, settings, options, seconds):
    api = Api(pause, seconds)

    async def act(scene):
        client = scene.client
        await client.queues.create("q", max_attempts=1, **settings)
        await send(client, [b"ada", b"bob"] * 100, settings.get("partitions", 1))
        async with AsyncExitStack() as stack:
            clients = [client, await stack.enter_async_context(await scene.connect(scene.site.machines[0]))]
            for number in (0, 0, 1):
                await stack.enter_async_context(running(clients[number], api.handler(number), **options))
            await until(lambda: api.refused_at)
            await asyncio.sleep(RETRY_AFTER - 0.1)
            assert api.keys_meanwhile() == ({b"bob"} if pause == "key" else set())
            assert pause == "queue" or api.done[b"bob"] == 100
            await until(lambda: api.done.total() == 200, seconds=8)
        assert {(job.attempt, job.redelivered) for _, _, job in api.calls if job.key == b"bob"} == {(1, False)}
        assert (await client.queues.describe("q")).totals == {"acked": 200}

    play(act, nodes=1)


def test_a_batch_that_is_being_gathered_loses_its_paused_jobs():
    batches = []

    @with_queue(remember=None)
    async def _(client):
        await send(client, [b"ada"])
        async with client.worker("q") as other:
            first = await other.get()
            async with running(client, batches.append, batch_size=10, batch_wait=2):
                await send(client, [b"ada", b"bob"])
                await asyncio.sleep(1)
                first.release(delay=60, pause="key")
                await until(lambda: batches)
        assert [job.key for job in batches[0]] == [b"bob"]


def test_a_queue_pause_outlasts_the_leaders_of_all_partitions_and_covers_new_ones():
    async def act(scene):
        client = scene.client
        await client.queues.create("q", partitions=2)
        await send(client, [b"ada"] * 4, partitions=2)
        async with client.worker("q") as worker:
            job = await worker.get()
            await job.release(delay=20, pause="queue")
            ends = monotonic() + 20
            await client.topics.add_partitions("q", total=3)
            await send(client, [b"ada"] * 6, partitions=3)
            for partition in range(2):
                with scene.fault("dead", scene.leader("q", partition)):
                    assert await worker.get(timeout=5) is None
                assert await worker.get(timeout=3) is None
            for _ in range(10):
                await (await worker.get()).ack()
                assert ends - 0.1 < monotonic() < ends + 2

    play(act)


def test_resuming_ends_a_pause_on_all_partitions_and_in_the_worker_that_asked():
    @with_queue(remember=None, partitions=2)
    async def _(client):
        await send(client, [b"ada"] * 4, partitions=2)
        async with client.worker("q") as worker:
            await (await worker.get()).release(delay="300d", pause="key")
            assert await client.queues.resume("q", key="bob") == 0
            assert await worker.get(timeout=1) is None
            assert await client.queues.resume("q", key="ada") == 1
            for _ in range(4):
                (await worker.get(timeout=6)).ack()


def test_a_cancelled_job_leaves_its_pause():
    @with_queue("first", "second")
    async def _(client):
        async with client.worker("q") as worker:
            await (await worker.get()).release(delay=5, pause="queue")
            await client.jobs.cancel("q", "first")
            assert await worker.get(timeout=4.5) is None
            assert (await worker.get(timeout=1)).id == "second"


def test_a_cluster_below_the_level_refuses_a_pause_and_leaves_the_job_unsettled():
    async def act(scene):
        client = scene.client
        catalogue = broker_of(scene.site.machines[0]).catalogue
        await client.queues.create("q")
        await send(client, [b"ada"])
        catalogue.feature_level = FeatureLevel.RELEASE_0_8
        async with client.worker("q") as worker:
            job = await worker.get()
            with pytest.raises(Fatal) as refused:
                job.release(delay=5, pause="queue")
            assert refused.value.code == "UNSUPPORTED_VERSION"
            catalogue.feature_level = FeatureLevel.PAUSES
            await asyncio.sleep(1.1)  # it hears of that when it renews its leases
            await job.release(delay=5, pause="queue")

    play(act, nodes=1)
