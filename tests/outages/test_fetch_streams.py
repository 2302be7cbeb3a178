"""The Python consumer on its streams, against whole servers."""

import asyncio

import pytest

from quorumlog.core.consumer.fetcher import FetchCore
from quorumlog.node.api.fetch_session import FetchSession
from quorumlog.node.broker.fetch.partition_reader import PartitionReader
from quorumlog.records import TopicPartition
from tests.outages.scenes import broker_of, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


async def values(consumer):
    return [record.value for record in await consumer.poll(timeout=3.0)]


def test_quiet_partitions_are_not_read_and_a_closed_consumer_leaves_nothing(monkeypatch):
    reads, read = [], PartitionReader.read

    def counted(reader, wanted, **more):
        reads.append(wanted.partition)
        read(reader, wanted, **more)

    async def act(scene):
        async with scene.client.consumer("t") as consumer:
            assert await values(consumer) == []
            monkeypatch.setattr(PartitionReader, "read", counted)
            for value in b"a", b"b":
                await scene.send(1, value)
                assert await values(consumer) == [value]
            assert await values(consumer) == []
            assert reads == [1] * 4
        await asyncio.sleep(0.1)
        assert not broker_of(scene.leader()).parts.fetching._watchers._waiting

    play(act, nodes=1)


def test_seek_and_pause_take_effect_while_a_fetch_waits():
    first = TopicPartition("t", 0)

    async def act(scene):
        async with scene.client.consumer("t") as consumer:
            await scene.send(0, b"a")
            for _ in range(2):
                assert (await values(consumer), await values(consumer)) == ([b"a"], [])
                consumer.seek("t", 0, 0)
            assert await values(consumer) == [b"a"]
            consumer.pause([first])
            await scene.send(0, b"b")
            await scene.send(1, b"c")
            assert (await values(consumer), await values(consumer)) == ([b"c"], [])
            consumer.resume([first])
            assert await values(consumer) == [b"b"]

    play(act, nodes=1)


def test_single_records_are_merged(monkeypatch):
    merged = []
    take = FetchCore._take

    def noted(core, cursor, part):
        merged.extend(batch.merged_from for batch in part.batches)
        take(core, cursor, part)

    monkeypatch.setattr(FetchCore, "_take", noted)

    async def act(scene):
        for value in (sent := [b"a", b"b", b"c"]):
            await scene.send(0, value)
        async with scene.client.consumer("t") as consumer:
            assert await values(consumer) == sent

    play(act, nodes=1)
    assert merged == [3]


def test_a_quota_slows_a_stream_down_and_delivered_records_hold_no_memory(monkeypatch):
    accounts, fetch, large = [], FetchSession.fetch, bytes(100_000)

    def noted(session, context, *more):
        accounts.append((context.reservation.account, context.reservation.account.held_bytes))
        return fetch(session, context, *more)

    async def act(scene):
        async with scene.client.consumer("t") as consumer:
            assert await values(consumer) == []
            await scene.send(0, large)
            assert await values(consumer) == [large]
            assert await values(consumer) == []
            account, held_bytes = accounts[0]
            assert account.held_bytes < held_bytes + len(large) / 2
            await scene.client.quotas.set(None, fetch_bytes=10_000)
            assert await values(consumer) == []
            await scene.send(0, large)
            assert await values(consumer) == [large]
            await scene.send(0, b"late")
            assert await values(consumer) == []
            await asyncio.sleep(30)
            assert await values(consumer) == [b"late"]

    monkeypatch.setattr(FetchSession, "fetch", noted)
    play(act, nodes=1)


def test_a_stream_to_a_silent_leader_is_given_up_before_any_ping_fails():
    async def act(scene):
        async with scene.client.consumer("t") as consumer:
            assert await values(consumer) == []
            with scene.fault("blocked", scene.leader()):
                async with asyncio.timeout(9.0):
                    await scene.send(0, b"a")
                    assert (await anext(consumer)).value == b"a"

    play(act)
