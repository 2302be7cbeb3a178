"""The asyncio client after all tasks were cancelled at once, as by `asyncio.run` or a signal handler."""

import asyncio
import gc

import pytest

import quorumlog.aio
from tests.harness.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as started:
        yield started


async def cancel_others():
    while others := asyncio.all_tasks() - {asyncio.current_task()}:
        for task in others:
            task.cancel()
        await asyncio.wait(others)


def send(client, name, count):
    with client.producer() as producer:
        producer.send_many(name, [b"a record"] * count)


def run_until(program, is_done, caplog):
    """End `asyncio.run` while the program is a task in the background."""

    async def main():
        task = asyncio.create_task(program())
        async with asyncio.timeout(60):
            while not (is_done() or task.done()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    with pytest.MonkeyPatch.context() as patch:
        # An end that waits for one of its time limits now hangs, however fast the machine is.
        patch.setattr("quorumlog.aio.lifetime.EXIT_SECONDS", 3600)
        patch.setattr("quorumlog.aio.consuming.membership.LEAVE_SECONDS", 3600)
        patch.setattr("quorumlog.aio.consumer._CLOSE_SECONDS", 3600)
        asyncio.run(main())
    gc.collect()
    assert [line.getMessage() for line in caplog.records if line.levelname == "ERROR"] == []


@pytest.mark.parametrize("closes", [True, False])
def test_a_consumer_commits_and_leaves(cluster, client, name, closes, caplog):
    client.topics.create(name)
    send(client, name, 10)
    handled = []

    async def program():
        connected = await quorumlog.aio.connect(cluster.bootstrap)
        try:
            await connected.consumer(name, group=name).run(handled.append)
        finally:
            if closes:
                await connected.close()

    run_until(program, lambda: len(handled) == 10, caplog)
    assert not client.groups.describe(name).members
    with client.consumer(name, group=name, stop="latest") as successor:
        assert list(successor) == []


@pytest.mark.parametrize("closes", [True, False])
def test_a_worker_acks_what_is_done_and_releases_the_rest(cluster, client, name, closes, caplog):
    client.queues.create(name)
    send(client, name, 10)
    started = []

    async def handle(job):
        started.append(job.offset)
        await asyncio.sleep(3600 if job.offset == 7 else 0)

    async def program():
        connected = await quorumlog.aio.connect(cluster.bootstrap)
        try:
            await connected.worker(name, prefetch=10).run(handle)
        finally:
            if closes:
                await connected.close()

    run_until(program, lambda: 7 in started, caplog)
    with client.worker(name, prefetch=10) as successor:
        jobs = [successor.get(timeout=10) for _ in range(3)]
        assert sorted((job.offset, job.attempt) for job in jobs) == [(7, 1), (8, 1), (9, 1)]


def test_every_part_goes_on(cluster, client, name):
    client.topics.create(name, configs={"cleanup.policy": "compact"})
    client.queues.create(f"{name}-jobs", topic=name, dead_letters=None)

    async def main():
        async with quorumlog.aio.connect(cluster.bootstrap) as connected, asyncio.timeout(60):
            consumers = [connected.consumer(name), connected.consumer(name, group=name)]
            worker = connected.worker(f"{name}-jobs")
            producer = connected.producer()
            table = await connected.table(name)
            for value in b"a", b"b", b"c":
                sent = await producer.send(name, value, key="k")
                await cancel_others()
                await sent
                for consumer in consumers:
                    assert [record.value for record in await consumer.poll(timeout=None)] == [value]
                job = await worker.get()
                await cancel_others()
                await job.ack()
                await consumers[1].commit()
                await table.sync()
                assert (job.value, table["k"]) == (value, value)

    asyncio.run(main())


def test_a_worker_still_notices_that_its_stream_ends(cluster, client, name):
    client.queues.create(name)
    send(client, name, 1)

    async def main():
        async with quorumlog.aio.connect(cluster.bootstrap) as connected, asyncio.timeout(60):
            worker = connected.worker(name)
            await (await worker.get()).ack()
            await cancel_others()
            await connected.queues.delete(name)
            with pytest.raises(quorumlog.UnknownQueue):
                await worker.get()

    asyncio.run(main())


def test_a_commit_of_a_transaction_goes_on_from_any_step(cluster, client, name):
    client.topics.create(name)
    client.topics.create(f"{name}-out")
    send(client, name, 12)

    async def main():
        loop = asyncio.get_running_loop()
        own = asyncio.current_task()

        def cancel():
            for task in asyncio.all_tasks() - {own}:
                task.cancel()

        async with quorumlog.aio.connect(cluster.bootstrap) as connected, asyncio.timeout(120):
            consumer = connected.consumer(name, group=name, commit="manual")
            producer = connected.producer(transactional_id=name)
            for number in range(12):
                (record,) = await consumer.poll(max_records=1, timeout=None)
                async with producer.transaction(consumer):
                    await producer.send(f"{name}-out", b"%d" % record.offset)
                    loop.call_later(number * 0.001, cancel)
                await asyncio.sleep(0.02)

    asyncio.run(main())
    with (
        client.consumer(f"{name}-out", stop="latest") as results,
        client.consumer(name, group=name, stop="latest") as rest,
    ):
        assert ([int(record.value) for record in results], list(rest)) == (list(range(12)), [])
