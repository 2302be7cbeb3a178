"""A key of a queue that is ordered by key never waits in two partitions, whoever chooses the partitions."""

import asyncio
import random
import zlib
from collections import defaultdict
from unittest.mock import Mock

import pytest

from quorumlog import DeliveryFailed, InvalidRequest
from quorumlog.node.broker.queues import key_census
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.murmur2 import partition_for_key
from tests.outages.scenes import LONE_AND_IDLE, broker_of, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

KEYS = [b"account-%d" % number for number in range(40)]


def crc32(key, count):
    return zlib.crc32(key) % count


def custom(key, count):
    """The default, with an exception that shows late."""
    return (partition_for_key(key, count) + key.endswith(b"7")) % count


def moved(first, second, keys=KEYS):
    """The keys for which two pairs of a partitioner and a count disagree."""
    return [key for key in keys if first[0](key, first[1]) != second[0](key, second[1])]


async def send(producer, key, partition, topic="q", value=b""):
    """Return whether the record was stored."""
    try:
        await producer.send(topic, value, key=key, partition=partition)
        await producer.flush()
    except DeliveryFailed as error:
        if error.code != "KEY_OUT_OF_ORDER":
            raise
        return False
    return True


async def drain(client, count, queue="q"):
    async with client.worker(queue) as worker:
        for _ in range(count):
            await (await worker.get()).ack()


def placement(scene):
    stored = broker_of(scene.site.machines[0]).catalogue.queues["q"].key_placement
    return stored.state, stored.hash


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(8))
def test_rival_partitioners_never_share_a_key_across_leader_changes_and_growth(seed, monkeypatch):
    monkeypatch.setattr(key_census, "DOUBT_SECONDS", 0.0)  # so that the placement changes as often as it can

    async def act(scene):
        client, rng = scene.client, random.Random(seed)
        await client.queues.create("q", partitions=2, ordered_by="key")
        stored = defaultdict(list)

        async def write(partitioner, count):
            async with client.producer() as producer:
                for key in rng.sample(KEYS[:12], 6):
                    if await send(producer, key, partitioner(key, count)):
                        stored[key].append(partitioner(key, count))
                    await asyncio.sleep(rng.choice([0, 0, 0.05]))

        async def move_leader():
            await asyncio.sleep(rng.random() / 10)
            await client.cluster.transfer("q", rng.randrange(2), rng.randint(1, 3))

        for total in 2, 3:
            await client.topics.add_partitions("q", total=total)
            kinds = [(one, count) for one in (partition_for_key, crc32, custom) for count in {2, total}]
            await write(*rng.choice(kinds))
            await asyncio.gather(move_leader(), *(write(*kind) for kind in rng.sample(kinds, 3)))
            assert all(len(set(partitions)) == 1 for partitions in stored.values())
            await drain(client, sum(map(len, stored.values())))
            stored.clear()

    play(act)


def test_a_lone_partitioner_is_never_refused_and_another_takes_over_once_the_queue_is_drained():
    async def act(scene):
        client = scene.client
        await client.queues.create("q", partitions=3, ordered_by="key")
        async with client.producer() as producer:
            for partitioner in custom, crc32:
                await asyncio.sleep(key_census.DOUBT_SECONDS if partitioner is crc32 else 0)
                for key in KEYS[:10] * 2:
                    assert await send(producer, key, partitioner(key, 3))
                if partitioner is custom:
                    assert not await send(producer, KEYS[0], (custom(KEYS[0], 3) + 1) % 3)
                await drain(client, 20)
        assert placement(scene) == (pb.KeyPlacement.PROVEN, pb.KeyPlacement.CRC32)  # its writes need no questions

    play(act, **LONE_AND_IDLE)


def test_after_growth_a_key_waits_for_what_a_stale_producer_has_sent():
    async def act(scene):
        client = scene.client
        await client.queues.create("q", partitions=2, ordered_by="key")
        await client.topics.add_partitions("q", total=3)
        key = moved((partition_for_key, 2), (partition_for_key, 3))[0]
        async with client.producer() as producer, client.worker("q") as worker:
            assert await send(producer, key, partition_for_key(key, 2), value=b"open")
            assert not await send(producer, key, None, value=b"too early")
            job = await worker.get()
            later = asyncio.create_task(send(producer, key, None, value=b"close"))
            await asyncio.sleep(1)
            assert not later.done()
            await job.ack()
            assert await later
            assert (await worker.get()).value == b"close"

    play(act, **LONE_AND_IDLE)


def test_an_attached_queue_counts_the_records_that_it_begins_with(monkeypatch):
    monkeypatch.setattr(key_census, "RECORDS_MAX", 8)
    monkeypatch.setattr(key_census, "EVIDENCE_KEYS", 8)

    async def act(scene):
        client = scene.client
        first, *_, last = moved((crc32, 2), (partition_for_key, 2))
        async with client.producer() as producer:
            for key in KEYS:
                assert await send(producer, key, crc32(key, 2), "t")
            await client.queues.create("q", topic="t", ordered_by="key")
            assert not await send(producer, first, None, "t")  # it is not among the records that are read
            assert not await send(producer, last, None, "t")
            await client.queues.delete("q")
            assert await send(producer, last, None, "t")
        with pytest.raises(InvalidRequest):
            await client.queues.create("q", topic="t", ordered_by="key")
        await client.queues.create("q", topic="t", ordered_by="key", start="latest")

    play(act, **LONE_AND_IDLE)


def test_delayed_and_redriven_messages_keep_to_the_partition_of_their_key():
    async def act(scene):
        client = scene.client
        await client.queues.create("q", partitions=2, ordered_by="key")
        key = moved((crc32, 2), (partition_for_key, 2))[0]
        async with client.producer() as producer, client.worker("q") as worker:
            assert await send(producer, key, crc32(key, 2), value=b"first")
            await (await worker.get()).reject()
            await asyncio.sleep(1)
            await client.queues.redrive("q")
            assert await send(producer, key, crc32(key, 2), value=b"second")
            for value in b"third", b"fourth":
                await (await producer.send("q", value, key=key, delay=0.1))
            for value in b"first", b"second", b"third", b"fourth":
                job = await worker.get()
                assert job.value == value
                await asyncio.sleep(4 if value == b"second" else 0)
                assert await worker.get(timeout=0.1) is None
                await job.ack()

    play(act, **LONE_AND_IDLE)


def test_a_redrive_trusts_a_hash_only_if_partitions_were_added():
    async def act(scene):
        client = scene.client
        await client.queues.create("q", partitions=2, ordered_by="key")
        key = next(one for one in KEYS if partition_for_key(one, 2) == 0)
        async with client.producer() as producer, client.worker("q") as worker:
            assert await send(producer, key, 1)
            await (await worker.get()).reject()
            await asyncio.sleep(key_census.DOUBT_SECONDS + 1)
            for _ in range(3):  # so far, this partitioner looks like murmur2
                assert await send(producer, KEYS[-1], None)
                await (await worker.get()).ack()
            assert placement(scene) == (pb.KeyPlacement.PROVEN, pb.KeyPlacement.MURMUR2)
            await client.queues.redrive("q")
            assert await send(producer, key, 1)
            await (await worker.get()).ack()
            await (await worker.get()).ack()

        await client.queues.create("grown", partitions=2, ordered_by="key")
        key = moved((partition_for_key, 2), (partition_for_key, 3))[0]
        async with client.producer() as producer, client.worker("grown") as worker:
            assert await send(producer, key, None, "grown")
            await (await worker.get()).reject()
            await asyncio.sleep(1)
            await client.topics.add_partitions("grown", total=3)
            await client.queues.redrive("grown")
            assert await send(producer, key, partition_for_key(key, 3), "grown")

    play(act, **LONE_AND_IDLE)


def test_an_ordered_queue_takes_the_dead_letters_of_queues_with_other_partition_counts():
    async def act(scene):
        client = scene.client
        await client.queues.create("q", partitions=2, ordered_by="key")
        key = next(one for one in KEYS if partition_for_key(one, 2) == 1)
        await client.queues.create("narrow", dead_letters="q")
        async with client.producer() as producer, client.worker("narrow") as worker:
            assert await send(producer, key, None, "narrow", b"dead")
            await (await worker.get()).reject()
            await asyncio.sleep(1)
            assert await send(producer, key, None, value=b"later")
        async with client.worker("q") as worker:
            for value in b"dead", b"later":
                job = await worker.get()
                assert job.value == value
                await job.ack()

    play(act, **LONE_AND_IDLE)


def test_a_refused_rival_neither_fails_nor_delays_other_writes():
    async def act(scene):
        client = scene.client
        await client.queues.create("q", partitions=2, ordered_by="key")
        key, other, *_ = (one for one in KEYS if partition_for_key(one, 2) == 0)
        async with client.producer() as producer, client.producer() as rival:
            assert await send(producer, key, 1)
            await (await rival.send("q", b"", key=key, delay=0.1))
            for _ in range(3):
                await asyncio.sleep(0.5)
                async with asyncio.timeout(1):
                    assert await send(producer, other, 0)
            refused = asyncio.create_task(send(rival, key, 0))
            while not refused.done():
                assert await send(producer, key, 1)
                await asyncio.sleep(0.099)
            assert not await refused

    play(act, **LONE_AND_IDLE)


def test_the_leaders_on_a_node_share_their_questions(monkeypatch):
    async def act(scene):
        await scene.client.queues.create("q", partitions=8, ordered_by="key")
        census = broker_of(scene.site.machines[0]).parts.key_census
        async with scene.client.producer() as producer:
            for number in range(8):  # after this, all leaders must ask
                assert await send(producer, KEYS[number], number)
            monkeypatch.setattr(census, "ask", ask := Mock(wraps=census.ask))
            for number in range(8):
                await producer.send("q", b"", key=KEYS[number], partition=number)
        assert 0 < ask.call_count <= 2

    play(act, **LONE_AND_IDLE)
