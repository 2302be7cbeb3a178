"""A read that ends without an error has read all that was asked for."""

import pytest

from quorumlog import InvalidRequest
from quorumlog.util.clock import monotonic
from tests.outages.scenes import assigned, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


async def numbers(consumer):
    async with consumer:
        return [int(record.value) async for record in consumer]


@pytest.mark.parametrize("sibling", ["crashed", "idle"])
def test_a_member_reads_the_share_of_a_crashed_sibling_but_not_of_a_living_one(sibling):
    async def act(scene):
        for partition in range(2):
            await scene.send(partition, b"%d" % partition)
        other = scene.client.consumer("t", group="g", commit="manual")
        await assigned(other, 2)
        await other.poll(timeout=0.1)
        job = scene.client.consumer("t", group="g", stop="latest")
        job.pause()
        await assigned(job, 1)
        if sibling == "crashed":
            other._membership._session_task.cancel()
        job.resume()
        began = monotonic()
        assert len(await numbers(job)) == (2 if sibling == "crashed" else 1)
        assert job.at_stop
        assert sibling == "crashed" or monotonic() - began < 1

    play(act, nodes=1)


@pytest.mark.parametrize("batched", [True, False])
@pytest.mark.parametrize("codec", [None, str])
def test_a_period_gets_its_own_records_although_some_were_shipped_late(batched, codec):
    async def act(scene):
        async with scene.client.producer() as producer:
            for second in 10, 20, 50, 5, 21, 60, 61, 22, 70, 30:
                sent = await producer.send("t", b"%d" % second, partition=0, timestamp=float(second))
                if not batched:
                    await sent

        def consumer(**options):
            return scene.client.consumer("t", value_codec=codec, **options)

        assert await numbers(consumer(start=20.0, stop=30.0)) == [20, 21, 22]
        assert await numbers(consumer(stop=1.0)) == []
        async with consumer(stop=30.0) as listing:
            assert [int(value) async for values in listing.values() for value in values] == [10, 20, 5, 21, 22]
        assert await numbers(consumer(start=30.0, stop=65.0)) == [50, 60, 61, 30]
        assert await numbers(consumer(start=30.0, stop="latest")) == [50, 60, 61, 70, 30]
        assert await numbers(scene.client.consumer(partitions={"t": [0]}, start=30.0, stop=5)) == [50]
        async with consumer(start=61.0) as follower:
            assert [int((await anext(follower)).value) for _ in range(2)] == [61, 22]
        with pytest.raises(InvalidRequest, match="start="):
            consumer(group="g", stop=30.0)
        assert await numbers(consumer(group="g", start=61.0, stop="latest")) == [61, 22, 70, 30]

    play(act, nodes=1)
