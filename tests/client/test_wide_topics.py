"""The client's work on a topic with many partitions is counted."""

import asyncio
from unittest.mock import AsyncMock

import quorumlog
from quorumlog.aio import offsets
from quorumlog.aio.cluster import Cluster
from quorumlog.core.consumer.fetcher import FetchCore

WIDTH = 400


def test_a_consumer_does_not_visit_all_partitions_for_each_one_that_it_hands_out(fake, monkeypatch):
    passes, fetches = [], FetchCore.fetches
    monkeypatch.setattr(FetchCore, "fetches", lambda core, now: passes.append(now) or fetches(core, now))
    fake.create("t", WIDTH)

    async def main():
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            async with client.producer() as producer:
                for partition in range(WIDTH):
                    await producer.send("t", b"v", partition=partition)
            async with client.consumer("t", stop="latest") as consumer:
                return [await asyncio.sleep(0, record.partition) async for record in consumer]

    assert sorted(asyncio.run(main())) == list(range(WIDTH))
    assert len(passes) < WIDTH * 0.75


def test_offsets_that_are_retried_singly_do_not_flood_a_node(fake, monkeypatch):
    asking, counts, ask = set(), [], Cluster.ask_partition_leader

    async def counted(self, topic, partition, *more):
        asking.add(partition)
        counts.append(len(asking))
        found = await ask(self, topic, partition, *more)
        asking.remove(partition)
        return found

    monkeypatch.setattr(Cluster, "ask_partition_leader", counted)
    monkeypatch.setattr(offsets, "_in_batches", AsyncMock(return_value={}))
    fake.create("t", 100)
    with quorumlog.connect(fake.bootstrap) as client:
        assert client.offsets("t") == dict.fromkeys(range(100), 0)
    assert max(counts) <= 64
