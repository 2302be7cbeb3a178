"""Where messages go and which of them are dead, against a whole server under virtual time."""

import asyncio
from dataclasses import replace

import pytest

from quorumlog import InvalidRequest
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.messages.deaths import Deaths
from quorumlog.tools.operations.messages.sending import explain_destination, publish
from quorumlog.tools.operations.queue_messages import Choice, redrive_queue
from quorumlog.tools.operations.queue_names import destination_named
from quorumlog.tools.operations.schedules import NewSchedule, put_schedule
from tests.outages.scenes import play

pytestmark = pytest.mark.simulated

GUARD = Guard(timeout=10.0)


async def values(client, queue):
    return [one.value for one in await client.queues.peek(queue)]


async def attach(client):
    for name, tags in {
        "eu": ["eu"],
        "eu2": ["eu2"],
        "west": ["eu", "us"],
        "all": None,
        "heat": ["ql-key:+/heat"],
    }.items():
        await client.queues.create(name, topic="t", tags=tags)


def test_a_record_for_an_attached_queue_gets_its_tag_or_is_refused():
    async def act(scene):
        client = scene.client
        await attach(client)
        eu, west, heat = [await destination_named(client, name, None, 10) for name in ("eu", "west", "heat")]
        assert (eu.topic, eu.tagged(None, ())) == ("t", (("ql-tag", b"eu"),))
        assert heat.tagged(b"attic/heat", ()) == ()
        for to, key, headers in (eu, None, (("ql-tag", b"eu2"),)), (west, None, ()), (heat, b"attic/light", ()):
            with pytest.raises(InvalidRequest):
                to.tagged(key, headers)
        (note,) = (await explain_destination(client, GUARD, eu, ())).notes
        assert ("west" in note, "eu2" in note) == (True, False)

        await client.topics.create("eu")
        await client.amqp.declare_queue("eu ")
        found = [await destination_named(client, *name, 10) for name in (("eu", None), ("eu", "/"), ("eu ", None))]
        assert [one.topic for one in found] == ["eu", "t", (await client.activity.queues("eu "))[0].stored_as]

    play(act, nodes=1)


def test_schedules_exchanges_and_redrives_reach_an_attached_queue_or_say_why_not():
    async def act(scene):
        client = scene.client
        await attach(client)
        new = NewSchedule(name="s", topic="eu", cron="@yearly", zone="UTC", value="run")
        for _ in range(2):
            await put_schedule(client, GUARD, new)
        with pytest.raises(InvalidRequest, match="other readers"):
            await put_schedule(client, GUARD, replace(new, topic="eu2"))
        await client.schedules.run("s")
        await publish(client, GUARD, "/", "", "eu", b"by name", {})
        await client.amqp.bind("amq.topic", "eu", "to.*")
        assert len((await publish(client, GUARD, "/", "amq.topic", "to.eu", b"untagged", {})).warnings) == 1
        assert not (
            await publish(client, GUARD, "/", "amq.topic", "to.eu", b"tagged", {"headers": {"ql-tag": "eu"}})
        ).warnings
        assert sorted(await values(client, "eu")) == [b"by name", b"run", b"tagged"]
        await client.topics.create("eu2")
        with pytest.raises(InvalidRequest, match="attached"):
            await redrive_queue(client, GUARD, "all", None, Choice(), to="eu")
        with pytest.raises(InvalidRequest, match="attached"):  # not to the topic of that name
            await redrive_queue(client, GUARD, "all.dead", None, Choice({"header": "x-death"}), to="eu2")

    play(act, nodes=1)


def test_a_job_that_is_retried_or_delayed_by_dying_is_no_dead_letter():
    async def act(scene):
        client = scene.client

        async def declare(name, to=None, ttl_ms=None):
            route = {"x-dead-letter-exchange": "amq.topic", "x-dead-letter-routing-key": f"to.{to}"} if to else {}
            await client.amqp.declare_queue(name, arguments=route | ({"x-message-ttl": ttl_ms} if ttl_ms else {}))
            await client.amqp.bind("amq.topic", name, f"*.{name}")

        async def reject(name):
            async with client.worker(name) as worker:
                await (await worker.get()).reject()

        async def is_dead(name, seconds=1):
            await asyncio.sleep(seconds)
            (record,) = await client.queues.peek(name)
            deaths = Deaths(client, name)
            await deaths.prepare([record])
            assert "x-death" in dict(record.headers)
            return deaths.of(record) is not None

        await declare("work", to="wait")
        await declare("wait", to="work", ttl_ms=5000)
        await client.amqp.publish("", "work", b"retried")
        await reject("work")
        assert (await is_dead("wait"), await is_dead("work", 6)) == (False, False)

        await declare("delay", to="work2", ttl_ms=100)
        await declare("work2", to="parked")
        await declare("parked", to="archive", ttl_ms=5000)  # it does not lead back
        await declare("archive")
        await client.amqp.publish("", "delay", b"delayed")
        assert not await is_dead("work2")
        await reject("work2")
        assert (await is_dead("parked"), await is_dead("archive", 6)) == (True, True)

    play(act, nodes=1)
