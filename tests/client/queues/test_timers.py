"""Delayed, scheduled and half messages and request/reply, through the clients and the command line."""

import asyncio
import json
import math
import pickle
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import islice

import pytest

import quorumlog
from quorumlog.cli.main import main

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def read(client, topic, count):
    with client.consumer(topic) as consumer:
        return list(islice(consumer, count))


@pytest.mark.main_path
def test_delayed_records_keep_their_content_and_are_not_early(client, name):
    client.topics.create(name, partitions=1)
    at = time.time() + 0.3
    with client.producer(compression="gzip") as producer:
        producer.send(name, "plain")
        fired = producer.send(name, None, key="k" * 2000, headers={"h": "1"}, at=at).result()
        pending = pickle.loads(pickle.dumps(producer.send(name, "never", delay="1h").result()))
    assert tuple(pending) == (name, 0, -1, -1)
    _, record = read(client, name, 2)
    assert (record.offset, record.key, record.value, record.headers) == (1, b"k" * 2000, None, (("h", b"1"),))
    assert record.timestamp >= at
    assert [client.cancel(one.handle) for one in (fired, pending, pending)] == [False, True, True]
    for wrong in "", None, "x" + pending.handle, pending.handle[:-1]:
        with pytest.raises(quorumlog.InvalidRequest, match="not a message handle"):
            client.cancel(wrong)
    client.topics.delete(name)
    with pytest.raises(quorumlog.UnknownTopic):
        client.cancel(pending.handle)


def test_a_batch_that_is_split_stays_delayed_and_is_counted_by_its_queue(client, name):
    client.queues.create(name)
    with client.producer() as producer:
        futures = [producer.send(name, "first", delay="1h")]
        client.topics.alter(name, set={"max.message.bytes": 3000})
        futures += [producer.send(name, "x" * 500, delay="1h") for _ in range(40)]
    assert len({future.result().handle for future in futures}) == 41
    assert client.cancel(futures[-1].result().handle)
    described = client.queues.describe(name)
    assert (described.ready, described.delayed) == (0, 40)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"delay": 1, "at": 1}, "exclude each other"),
        ({"delay": 1, "timestamp": 1}, "leave out timestamp"),
        ({"delay": -1}, "not a duration"),
        ({"delay": [1]}, "not a duration"),
        ({"delay": math.inf}, "over 50 years"),
        ({"at": "tomorrow"}, "not a time"),
        ({"at": 1.8e12}, "not milliseconds"),
        ({"at": datetime(9999, 1, 1, tzinfo=UTC)}, "too far"),
    ],
)
def test_bad_options_are_refused_by_send(client, options, message):
    with client.producer() as producer, pytest.raises(quorumlog.InvalidRequest, match=message):
        producer.send("any", "x", **options)


@pytest.mark.main_path
def test_a_schedule_fires_and_follows_its_key(client, name):
    client.topics.create(name, partitions=3)
    places = {client.schedules.put("tick", name, "old", key=key, cron="0 0 29 2 *").partition for key in "abcd"}
    assert len(places) > 1
    stored = client.schedules.put("tick", name, ["new"], cron="@every 1s", value_codec=quorumlog.JSON)
    with pytest.raises(quorumlog.InvalidRequest, match="unknown time zone 'Berlin'"):
        client.schedules.put("tick", name, "x", cron="@daily", zone="Berlin")
    assert [one[:5] for one in client.schedules.list()] == [stored[:5]]
    assert read(client, name, 1)[0].value == b'["new"]'
    assert [client.schedules.delete("tick") for _ in range(2)] == [True, False]


def test_a_job_knows_its_schedule(client, name):
    client.queues.create(name)
    stored = client.schedules.put("leap", name, "x", cron="0 0 29 2 *", skip_if_pending=True)
    client.schedules.run("leap", name)
    client.schedules.delete("leap", name)
    with client.worker(name) as worker:
        job = worker.get(timeout=30)
    assert (stored.skip_if_pending, stored.skipped, job.schedule) == (True, 0, "leap")
    assert job.due < stored.next_run


@pytest.mark.main_path
def test_half_messages_with_asyncio(cluster, name, caplog):
    asked = []

    async def check(message):
        asked.append(message.value)
        if asked == [b"lost", b"saved"]:
            raise OSError("the database is down")
        return message.value == b"saved"

    async def run():
        async with quorumlog.aio.connect(cluster.bootstrap) as client, client.producer() as producer:
            await client.topics.create(name, partitions=1)
            async with producer.prepare(name, "rolled back", checker=name) as half:
                await half.rollback()
            async with producer.prepare(name, "committed", checker=name):
                pass
            lost = await producer.prepare(name, "lost", checker=name, check_after=0)
            with pytest.raises(KeyError):
                async with producer.prepare(name, "saved", checker=name, check_after=0):
                    raise KeyError
            client.checker(name, check)
            async with client.consumer(name) as consumer:
                assert [(await anext(consumer)).value for _ in range(2)] == [b"committed", b"saved"]
            with pytest.raises(quorumlog.AlreadyResolved, match="already rolled back"):
                await lost.commit()

    asyncio.run(run())
    assert "the database is down" in caplog.text


@pytest.mark.main_path
def test_concurrent_requests_get_their_own_replies(cluster, name):
    async def run():
        async with quorumlog.aio.connect(cluster.bootstrap) as client:
            await client.queues.create(name)
            replies = asyncio.gather(*(client.request(name, str(number)) for number in range(10)))
            async with client.worker(name, prefetch=10) as worker:
                for job in reversed([await worker.get() for _ in range(10)]):
                    with pytest.raises(quorumlog.RecordTooLarge):
                        job.reply(bytes(4 << 20))
                    job.reply(job.value, headers={"ok": "1"})
                    job.ack()
            assert await replies == [(b"%d" % number, (("ok", b"1"),)) for number in range(10)]
            with pytest.raises(quorumlog.UnknownTopic):
                await client.request("missing", "x")

    asyncio.run(run())


def test_a_request_without_a_reply_ends_by_timeout_or_close(cluster, client, name):
    client.topics.create(name, partitions=1)
    with ThreadPoolExecutor() as pool, cluster.connect() as requester:
        waiting = pool.submit(requester.request, name, "x", timeout=None)
        (record,) = read(client, name, 1)
        with pytest.raises(quorumlog.TimedOut, match="no reply"):
            requester.request(name, "y", timeout=0.1)
    assert isinstance(waiting.exception(), quorumlog.Closed)
    assert client.reply(record, "late") is False
    with pytest.raises(quorumlog.InvalidRequest, match="ql-reply-to"):
        client.reply(record._replace(headers=()), "x")


def test_the_commands(cluster, client, name, tmp_path, capsys):
    def run(*words, code=0):
        assert main([*words, "-b", cluster.bootstrap]) == code
        return capsys.readouterr()

    client.topics.create(name, partitions=1)
    (lines := tmp_path / "lines.txt").write_text("a\nb\n")
    pending = run("produce", name, str(lines), "--delay", "1h").out.split()
    past = run("produce", name, str(lines), "--at", "2020-01-01T00:00Z")
    assert "in the past" in past.err
    assert [record.value for record in read(client, name, 2)] == [b"a", b"b"]
    results = json.loads(run("cancel", *pending, *past.out.split(), "--output", "json", code=1).out)
    assert [one["cancelled"] for one in results] == [True, True, False, False]
    assert "21:30:00 UTC" in run("schedule", "put", "n", name, "v", "--cron", "0 3 * * *", "--zone", "Asia/Kolkata").out
    assert "bad hour" in run("schedule", "put", "n", name, "v", "--cron", "0 24 * * *", code=1).err
    assert json.loads(run("schedule", "list", name, "--output", "json").out)[0]["cron"] == "0 3 * * *"
    run("schedule", "delete", "n")
    assert "no schedule 'n'" in run("schedule", "delete", "n", code=1).err


def test_a_reply_and_timers_survive_the_kill_of_their_node(cluster, client, name):
    client.topics.create(name, partitions=1)
    with ThreadPoolExecutor() as pool, client.producer() as producer:
        waiting = pool.submit(client.request, name, "ask", timeout=60)
        (request,) = read(client, name, 1)
        node = int(dict(request.headers)["ql-reply-to"].split(b".")[0])
        client.cluster.transfer(name, 0, node)
        for number in range(200):
            producer.send(name, str(number), at=time.time() + number / 100)
        read(client, name, 2)
        cluster.kill(node)
        records = read(client, name, 201)[1:]
        assert client.reply(request, "answer", timeout=30)
        assert waiting.result().value == b"answer"
    assert [int(record.value) for record in records] == list(range(200))
    assert client.offsets(name) == {0: 201}
    cluster.restart(node)


def test_purge_cancels_delayed_messages_only_when_asked(cluster, client, name):
    client.queues.create(name, partitions=2)
    with client.producer() as producer:
        for partition in 0, 1:
            producer.send(name, "later", partition=partition, delay="1h")
    assert (client.queues.purge(name), client.queues.describe(name).delayed) == (0, 2)
    assert main(["queue", "purge", name, "--delayed", "-b", cluster.bootstrap]) == 0
    assert client.queues.describe(name).delayed == 0
