"""Commits and rebalances while `to_arrow` collects rows."""

import asyncio
import inspect

import pytest

import quorumlog
from tests.harness.waiting import until

pytest.importorskip("pyarrow")


async def call(method, **arguments):
    if inspect.iscoroutinefunction(method):
        return await method(**arguments)
    return await asyncio.to_thread(method, **arguments)


@pytest.mark.parametrize("blocking", [True, False])
def test_collected_rows_are_not_committed_and_leave_with_their_partition(fake, blocking):
    fake.create("orders", 2)

    def committed():
        return {partition: offset for (_, partition), (offset, _) in fake.groups["g"].committed.items()}

    async def check(client):
        async with quorumlog.aio.connect(fake.bootstrap) as other:

            async def send(partition, count):
                await asyncio.to_thread(lambda: sender.send_many("orders", ["x"] * count, partition=partition).result())

            first = (client if blocking else other).consumer(
                "orders", group="g", commit="manual", on_revoke=lambda _: first.commit()
            )
            await asyncio.gather(send(0, 2), send(1, 2))
            await call(first.to_arrow, max_records=4)
            await asyncio.gather(send(0, 3), send(1, 3))
            reading = asyncio.create_task(call(first.to_arrow, max_records=7))
            await asyncio.to_thread(until, lambda: set(first.positions().values()) == {5})
            await call(first.commit)
            assert committed() == {0: 2, 1: 2}

            moved = await other.consumer("orders", group="g", commit="manual").poll(timeout=30)
            assert [record.offset for record in moved] == [2, 3, 4]
            kept = 1 - moved[0].partition
            await send(kept, 9)
            rows = (await reading).select(["partition", "offset"]).to_pydict()
            assert rows == {"partition": [kept] * 7, "offset": list(range(2, 9))}
            await call(first.commit)
            assert committed() == {kept: 9, 1 - kept: 2}

    with quorumlog.connect(fake.bootstrap) as client, client.producer() as sender:
        asyncio.run(check(client))
