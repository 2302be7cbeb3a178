"""Operations on schedules, against whole servers under virtual time."""

import asyncio
from dataclasses import replace

import pytest

from quorumlog import InvalidRequest
from quorumlog.core.handles import Handle
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.schedules import (
    NewSchedule,
    cancel_delayed,
    delete_schedule,
    put_schedule,
    read_schedule,
    revise_schedule,
)
from tests.outages.scenes import play

pytestmark = pytest.mark.simulated

GUARD = Guard(timeout=10.0)
DRY_RUN = Guard(timeout=10.0, dry_run=True)


def test_a_misleading_rule_is_refused_or_warned_of_once_and_in_a_dry_run_too(caplog):
    async def act(scene):
        client = scene.client
        new = NewSchedule(name="s", topic="t", cron="0 0 1 * MON", zone="UTC", value="v")
        for guard in DRY_RUN, GUARD:
            with pytest.raises(InvalidRequest):
                await put_schedule(client, guard, replace(new, cron="*/90 * * * *"))
        planned = await put_schedule(client, DRY_RUN, new)
        assert (planned.value, len(planned.warnings), len(planned.unknown)) == (None, 1, 1)
        assert (await put_schedule(client, GUARD, new)).warnings == planned.warnings
        assert planned.warnings[0] not in caplog.text
        for guard, existed in (DRY_RUN, True), (GUARD, True), (GUARD, False):
            assert (await delete_schedule(client, guard, "s", None)).value.existed == existed

    play(act)


def test_a_misleading_rule_that_is_stored_keeps_running_and_can_be_put_again_and_edited(monkeypatch):
    async def act(scene):
        client = scene.client
        with monkeypatch.context() as as_in_0_8:
            as_in_0_8.setattr("quorumlog.aio.schedules.find_misleading", lambda _: None)
            with pytest.raises(InvalidRequest):  # by the node
                await client.schedules.put("s", "t", "old", cron="*/70 * * * * *")
            as_in_0_8.setattr("quorumlog.node.scheduling.requests.find_misleading", lambda _: None)
            await client.schedules.put("s", "t", "old", cron="*/70 * * * * *")
        await client.schedules.put("s", "t", "again", cron="*/70 * * * * *")
        for name, cron in ("other", "*/70 * * * * *"), ("s", "*/80 * * * * *"):
            with pytest.raises(InvalidRequest):
                await client.schedules.put(name, "t", "new", cron=cron)
        stored = (await read_schedule(client, GUARD, "s", "t")).value
        await revise_schedule(client, GUARD, stored, cron=None, zone=None, value=b"new")
        async with asyncio.timeout(150), client.consumer("t", start="latest") as consumer:
            assert [(await anext(consumer)).value for _ in range(2)] == [b"new", b"new"]

    play(act, nodes=1)


def test_cancelling_again_succeeds_and_says_that_it_has_changed_nothing():
    async def act(scene):
        async with scene.client.producer() as producer:
            handle = (await (await producer.send("t", b"soon", delay="1h"))).handle
        for warning_count in 0, 1:
            result = await cancel_delayed(scene.client, GUARD, [Handle.parse(handle)])
            assert (result.value, len(result.warnings)) == ({handle: True}, warning_count)

    play(act, nodes=1)
