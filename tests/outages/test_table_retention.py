"""An open table drops the keys that its topic has deleted."""

import asyncio

import pytest

from tests.outages.keyed import KEYS, looked_up, write
from tests.outages.scenes import LONE_AND_IDLE, play
from tests.simulation.helpers.compaction import EAGER

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("first_count", "total"), [(1, 1), (2, 5)])
def test_an_open_table_agrees_with_a_lookup_after_records_are_deleted(first_count, total):
    async def act(scene):
        client = scene.client
        await client.topics.create("users", partitions=first_count, configs={"cleanup.policy": "compact,delete"})
        await write(client, dict.fromkeys(KEYS, b"old"))
        old_ends = await client.offsets("users", at="latest")
        table = await client.table("users")
        if total > first_count:
            await client.topics.add_partitions("users", total=total)
        await write(client, dict.fromkeys(KEYS[:10], b"new") | dict.fromkeys(KEYS[10:20]))
        await table.sync()
        await client.topics.delete_records("users", before=old_ends)
        await asyncio.sleep(15)
        assert table.copy() == await looked_up(client) == dict.fromkeys(KEYS[:10], b"new")
        await client.topics.alter("users", set={"retention.ms": "1s"})
        await asyncio.sleep(400)
        assert table.copy() == await looked_up(client) == {}

    play(act, **LONE_AND_IDLE)


def test_no_key_is_ever_missing_while_compaction_replaces_its_value():
    async def act(scene):
        client = scene.client
        await client.topics.create("users", configs=EAGER)
        await write(client, dict.fromkeys(KEYS, b"0"))
        table = await client.table("users")
        for _ in range(3):
            await write(client, dict.fromkeys(KEYS[::2], b"1"))
            for _ in range(50):
                await asyncio.sleep(0.1)
                assert len(table) == len(KEYS)

    play(act, nodes=1)
