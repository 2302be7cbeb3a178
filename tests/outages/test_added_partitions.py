"""The order of a key in several partitions, as after partitions are added."""

import asyncio
import random

import pytest

from quorumlog import InvalidRequest
from quorumlog.aio import table as tables
from quorumlog.node.compaction import kept_tombstones
from quorumlog.proto.murmur2 import partition_for_key
from quorumlog.util.clock import wall_ms
from tests.outages.keyed import KEYS, looked_up, write
from tests.outages.scenes import LONE_AND_IDLE, broker_of, play
from tests.simulation.helpers.compaction import EAGER

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("first_count", [1, 2])
def test_a_table_agrees_with_a_lookup(first_count, monkeypatch):
    monkeypatch.setattr(tables, "DELETION_SECONDS", 1.0)

    async def act(scene):
        client, rng = scene.client, random.Random(first_count)
        await client.topics.create("users", partitions=first_count, configs={"cleanup.policy": "compact"})
        expected = dict.fromkeys(KEYS, b"old")
        await write(client, expected)
        following = await client.table("users")
        for total in 3, 4, 7:
            await client.topics.add_partitions("users", total=total)
            changes = {key: rng.choice([None, b"%d" % total]) for key in rng.sample(KEYS, 30)}
            await write(client, changes, timestamp=100.0 - total)  # the order of appending counts
            expected = {key: value for key, value in (expected | changes).items() if value is not None}
            await following.sync()
            async with client.table("users") as fresh:
                assert fresh.copy() == following.copy() == await looked_up(client) == expected
            await asyncio.sleep(3)

    play(act, nodes=1)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(2))
def test_the_newest_value_wins_after_compaction_whatever_its_timestamp(seed):
    async def act(scene):
        client, rng = scene.client, random.Random(seed)
        await client.topics.create("users", partitions=2, configs=EAGER)
        expected = {}
        for total in 2, 3, 5:
            await client.topics.add_partitions("users", total=total)
            for key in rng.sample(KEYS, 30):
                age_seconds = rng.choice([0, 7200, 86400, -300])
                await write(client, {key: b"%d" % total}, timestamp=wall_ms() / 1000 - age_seconds)
                expected[key] = b"%d" % total
            await asyncio.sleep(60)
        async with client.table("users") as table:
            assert table.copy() == await looked_up(client) == expected

    play(act, **LONE_AND_IDLE)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(3))
def test_a_tombstone_stays_only_while_it_hides_a_value_in_another_partition(seed, monkeypatch):
    monkeypatch.setattr(kept_tombstones, "KEYS_MAX", 3)
    monkeypatch.setattr(kept_tombstones, "KEPT_MAX", 4 if seed == 2 else 100)

    async def act(scene):
        client, rng = scene.client, random.Random(seed)

        async def expired_and_left():
            """Return the keys of the remaining tombstones."""
            for partition in range(3):  # a partition's last record always stays
                await write(client, {b"last-%d" % partition: b""}, partition=partition)
            await asyncio.sleep(60)
            async with client.consumer("users", stop="latest") as consumer:
                return {record.key async for record in consumer if record.value is None}

        await client.topics.create("users", partitions=2, configs=EAGER | {"delete.retention.ms": "1000"})
        old = rng.sample(KEYS, 25)
        await write(client, dict.fromkeys(old, b"old"))
        await client.topics.add_partitions("users", total=3)
        await write(client, dict.fromkeys(KEYS))
        moved = {key for key in old if partition_for_key(key, 2) != partition_for_key(key, 3)}
        left = await expired_and_left()
        assert left > moved if seed == 2 else left == moved
        assert await looked_up(client) == {}
        async with client.table("users") as table:
            assert not table.keys() & KEYS
        if seed != 2:
            for key in moved:
                await write(client, {key: None}, partition=partition_for_key(key, 2))
            await write(client, dict.fromkeys(set(KEYS) - moved))
            assert await expired_and_left() == set()

    play(act, **LONE_AND_IDLE)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("written_by", "deleted_by", "nodes"), [(1, 0, 3), (0, 1, 1), (1, 2, 1), (0, 0, 1)])
def test_a_key_that_another_partitioner_has_written_stays_deleted(written_by, deleted_by, nodes, monkeypatch):
    """Each partitioner puts a key so many partitions after its own."""
    monkeypatch.setattr(kept_tombstones, "KEYS_MAX", 3)

    async def act(scene):
        client = scene.client

        async def send(keys, value, shift):
            for key in keys:
                await write(client, {key: value}, partition=(partition_for_key(key, 3) + shift) % 3, timestamp=100.0)

        await client.topics.create("users", partitions=3, configs=EAGER | {"delete.retention.ms": "1000"})
        for first in 0, 20:  # the stray keys come after the leaders have found none
            written = KEYS[first : first + 10]
            await send(written, b"old", first and written_by)
            await send(KEYS[first : first + 20], None, first and deleted_by)
            await send([b"last-%d" % number for number in range(12)], b"", 0)  # a partition's last record stays
            await asyncio.sleep(60)
        async with client.consumer("users", stop="latest") as consumer:
            tombstones = {record.key async for record in consumer if record.value is None}
        assert tombstones == (set() if written_by == deleted_by else set(written))
        replicas = broker_of(scene.site.machines[0]).multi.replicas.values()
        has_index = any(one.partition.looked_up_ms for one in replicas if one.descriptor.topic == "users")
        assert has_index == (written_by != deleted_by)
        assert await looked_up(client) == {}
        async with client.table("users") as table:
            assert not table.keys() & KEYS

    play(act, nodes, tick_seconds=0.4)


def test_partitions_are_refused_until_an_ordered_queue_is_drained():
    async def act(scene):
        client = scene.client
        await client.queues.create("unordered", topic="t")
        await client.queues.create("ordered", topic="t", ordered_by="key")
        await scene.send(1)
        async with client.worker("ordered") as worker:
            job = await worker.get()
            for validate_only in True, False:
                with pytest.raises(InvalidRequest, match="'ordered'"):
                    await client.topics.add_partitions("t", total=3, validate_only=validate_only)
            assert len((await client.topics.add_partitions("t", total=2)).partitions) == 2
            await job.ack()
        assert len((await client.topics.add_partitions("t", total=3)).partitions) == 3

    play(act, nodes=1)


@pytest.mark.parametrize("queue_comes_first", [True, False])
def test_a_paused_producer_of_an_ordered_queue_resumes_with_the_new_partitions(queue_comes_first):
    async def act(scene):
        client = scene.client
        if queue_comes_first:
            await client.queues.create("ordered", topic="t", ordered_by="key")
        async with await scene.connect(scene.site.machines[0]) as other, other.producer() as producer:
            await (await producer.send("t", b"first", key=KEYS[0]))
            if not queue_comes_first:
                await client.queues.create("ordered", topic="t", ordered_by="key")
                await asyncio.sleep(35)
            async with client.worker("ordered") as worker:
                await (await worker.get()).ack()
            await client.topics.add_partitions("t", total=3)
            for key in KEYS:
                stored = await (await producer.send("t", b"later", key=key))
                assert stored.partition == partition_for_key(key, 3)

    play(act, nodes=1)
