"""A record is committed only when what was sent for it is stored."""

import asyncio
import contextlib
import contextvars
import signal
import subprocess
import sys
from functools import partial
from itertools import chain

import pytest

import quorumlog
import quorumlog.aio
from quorumlog import DeliveryFailed
from quorumlog.aio.consuming import membership
from tests.client.send_target import SendTarget
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

VALUES = [b"%d" % number for number in range(10)]
READERS = {
    "for": lambda consumer: (record.value for record in consumer),
    "next": lambda consumer: (record.value for record in iter(lambda: next(consumer, None), None)),
    "poll": lambda consumer: (one.value for (one,) in iter(lambda: consumer.poll(max_records=1, timeout=None), [])),
    "batches": lambda consumer: (record.value for record in chain.from_iterable(consumer.batches())),
    "values": lambda consumer: chain.from_iterable(consumer.values()),
}


@pytest.fixture
def target(monkeypatch):
    monkeypatch.setattr(membership, "COMMIT_SECONDS", 0.02)
    with SendTarget() as running:
        running.create("in", 1)
        running.producer.send_many("in", VALUES).result()
        yield running


def committed(target, group="g", tp=("in", 0)):
    return target.groups[group].committed.get(tp, (0,))[0]


def member(client, **options):
    return client.consumer("in", **{"group": "g", "stop": "latest"} | options)


def read(consumer, way, handle):
    if way == "run":
        consumer.run(lambda record: handle(record.value))
    else:
        for value in READERS[way](consumer):
            handle(value)


@pytest.mark.parametrize(("way", "group"), [*((way, "g") for way in READERS), ("run", "g"), ("run", None)])
def test_a_failed_send_is_raised_and_its_record_comes_again(target, way, group, caplog):
    first, again = 0 if way in ("batches", "values") else 4, []
    with member(target.client, group=group) as consumer:
        with pytest.raises(DeliveryFailed, match=rf"in\[0\] at offset {first}"):
            read(consumer, way, lambda value: target.producer.send("refused" if value == b"4" else "out", value))
        assert group is None or committed(target) <= first
        read(consumer, way, again.append)
    assert again == VALUES[first:]
    assert group is None or committed(target) == 10
    until(lambda: "refused[0]" in caplog.text)


def test_a_failure_wakes_a_waiting_reader_and_is_told_from_others_of_its_batch(target):
    target.hold()
    with member(target.client, stop=None) as consumer:
        for _ in VALUES:
            future = target.producer.send("refused", value := next(consumer).value)
            if value != b"7":
                future.add_done_callback(lambda _: None)
        target.release()
        with pytest.raises(DeliveryFailed):
            next(consumer)
    assert committed(target) == 7


@pytest.mark.parametrize("way", ["retrieved", "flushed", "detached", "elsewhere", "commit after", "commit before"])
def test_these_failures_do_not_hold_a_record_back(target, way):
    def send():
        return target.producer.send("refused", b"x")

    with member(target.client) as consumer:
        handle = {
            "retrieved": lambda: send().result(),
            "flushed": lambda: (send(), target.producer.flush()),
            "detached": lambda: target.detached.send("refused", b"x"),
            "elsewhere": lambda: contextvars.Context().run(send),
            "commit after": lambda: (send(), consumer.commit()),
            "commit before": lambda: (consumer.commit(record), send()),
        }[way]
        for record in consumer:
            if record.offset % 4 == 0:
                with contextlib.suppress(DeliveryFailed):
                    handle()
    assert committed(target) == 10


@pytest.mark.parametrize("commit", ["manual", "after"])
def test_an_explicit_commit_waits_for_the_sends_and_raises_their_failure(target, commit):
    with pytest.raises(DeliveryFailed), member(target.client, commit=commit) as consumer:  # noqa: PT012
        for record in consumer:
            if record.offset == 0:
                target.hold()
                target.producer.send("out", b"x")
                with pytest.raises(quorumlog.TimedOut):
                    consumer.commit(timeout=0.1)
                assert committed(target) == 0
                target.release()
            target.producer.send("refused" if record.offset == 4 else "out", b"x")
            consumer.commit()
    assert committed(target) == 4


def test_commits_follow_the_sends_and_reading_does_not_wait(target):
    target.hold()
    with member(target.client, stop=None) as consumer:
        for _ in VALUES:
            if next(consumer).offset >= 3:
                target.producer.send("out", b"x")
        until(lambda: not consumer.poll(timeout=0.05) and committed(target) >= 3)
        assert committed(target) == 3
        target.release()
    assert committed(target) == 10


@pytest.mark.parametrize("end", ["timeout", "failure", "result"])
def test_close_commits_only_what_is_stored(target, end):
    target.hold()
    raises = contextlib.nullcontext() if end == "timeout" else pytest.raises(DeliveryFailed)
    with raises, member(target.client) as consumer:
        futures = [target.producer.send("refused", b"x") for _ in range(6) if next(consumer).offset == 2]
        until(lambda: committed(target) == 2)
        if end == "timeout":
            consumer.close(timeout=0.1)
        target.release()
        if end == "result":
            futures[0].result()
    assert committed(target) == 2


@pytest.mark.parametrize(("topic", "offset"), [("out", 10), ("refused", 5)])
def test_a_rebalance_waits_for_the_sends(target, topic, offset):
    target.create("two", 2)
    target.producer.send_many("two", VALUES, partition=1).result()
    target.hold()
    first, second = (target.client.consumer("two", group="g") for _ in range(2))
    for _ in VALUES:
        if next(first).offset == 5:
            target.producer.send(topic, b"x")
    second.open()
    until(lambda: not first.poll(timeout=0.05) and len(first.assignment()) == 1)
    assert not second.assignment()
    target.release()
    until(second.assignment)
    assert committed(target, tp=("two", 1)) == offset


def test_an_undecodable_record_is_skipped_only_once_its_copy_is_stored(target):
    target.producer.send_many("in", [b"{", b"11"]).result()
    options = {"value_codec": quorumlog.JSON, "on_decode_error": lambda _: target.producer.send("refused", b"{")}
    with pytest.raises(DeliveryFailed), member(target.client, **options) as consumer:
        list(consumer)
    assert committed(target) == 10


@pytest.mark.parametrize("way", ["run", "for", "wait_for"])
def test_asyncio_counts_the_sends_of_child_tasks(target, way):
    async def main():
        async with quorumlog.aio.connect(target.bootstrap) as client, member(client) as consumer:
            producer = client.producer()

            async def handle(record):
                await asyncio.gather(producer.send("refused" if record.offset == 4 else "out", b"x"))

            if way == "run":
                await consumer.run(handle)
            while way == "wait_for":
                await handle(await asyncio.wait_for(anext(consumer), 60))
            async for record in consumer:
                await handle(record)

    with pytest.raises(DeliveryFailed, match="at offset 4"):
        asyncio.run(main())
    assert committed(target) == 4


@pytest.mark.parametrize("blocking", [True, False])
def test_handlers_share_no_context_and_their_errors_name_the_record(target, blocking):
    user, seen = contextvars.ContextVar("user", default="nobody"), set()

    def handle(record):
        seen.add(user.get())
        user.set(record.value)
        return 1 / (record.offset - 6)

    async def handle_later(record):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Event().wait()
        handle(record)

    async def main():
        async with quorumlog.aio.connect(target.bootstrap) as client:
            await member(client).run(handle_later)

    with pytest.raises(ZeroDivisionError, match=r"in\[0\] at offset 6"):
        member(target.client).run(handle) if blocking else asyncio.run(main())
    assert seen == {"nobody"}


@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.parametrize("topic", ["refused", "not a name"], ids=["send fails", "handler raises"])
def test_a_failure_after_sigterm_does_not_cancel_the_exit(target, topic, blocking, default_sigterm, caplog):
    def handle(producer, record):
        if record.offset == 3:
            signal.raise_signal(signal.SIGTERM)
        return producer.send(topic if record.offset == 3 else "out", record.value)

    async def main():
        async with quorumlog.aio.connect(target.bootstrap) as client:
            await member(client).run(partial(handle, client.producer()))

    with pytest.raises(SystemExit, match="143"):
        member(target.client).run(partial(handle, target.producer)) if blocking else asyncio.run(main())
    assert committed(target) == 3
    assert "in[0] at offset 3" in caplog.text


def test_an_exit_does_not_hide_undelivered_records(target, caplog):
    target.detached.send("refused", b"x", partition=0)
    with pytest.raises(SystemExit, match="143"), target.detached:
        sys.exit(143)
    until(lambda: "refused[0]" in caplog.text)


TWO_TASKS = """
import asyncio, signal, sys, quorumlog.aio

async def main():
    both = asyncio.Barrier(2)
    async with quorumlog.aio.connect(sys.argv[1]) as client, client.producer() as producer:
        async def handle(record):
            if await both.wait():
                signal.raise_signal(signal.SIGTERM)
                await asyncio.sleep(0.3)
            await producer.send("out", record.value)
        await asyncio.gather(*(client.consumer("in", group=group).run(handle) for group in "gh"))

asyncio.run(main())
"""
TWO_GREENLETS = """
from gevent import monkey; monkey.patch_all()
import gevent, signal, sys, threading, quorumlog

both = threading.Barrier(2)
with quorumlog.connect(sys.argv[1]) as client, client.producer() as producer:
    def handle(record):
        if both.wait():
            signal.raise_signal(signal.SIGTERM)
            gevent.sleep(0.3)
        producer.send("out", record.value)
    gevent.joinall([gevent.spawn(client.consumer("in", group=group).run, handle) for group in "gh"])
"""


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@pytest.mark.parametrize("program", [TWO_TASKS, TWO_GREENLETS], ids=["asyncio", "gevent"])
def test_sigterm_lets_every_consumer_of_the_process_finish(target, program):
    done = subprocess.run(
        [sys.executable, "-c", program, target.bootstrap], capture_output=True, text=True, check=False
    )
    assert done.returncode == 143, done.stderr
    assert "Traceback" not in done.stderr
    assert (committed(target, "g"), committed(target, "h"), len(target.values("out"))) == (1, 1, 2)


@pytest.mark.parametrize("blocking", [True, False])
def test_asyncio_waits_for_sends_without_handling_their_failures(target, blocking):
    async def send(producer, method, *arguments):
        future = getattr(producer, method)(*arguments)
        return future if blocking else await future

    async def main():
        async def handle(_):
            target.hold()
            futures = {await send(producer, "send", "out", "a"), await send(producer, "send_many", "out", ["b", "c"])}
            assert await asyncio.wait(futures, timeout=0.01) == (set(), futures)
            target.release()
            assert await asyncio.wait(futures) == (futures, set())
            futures = {await send(producer, "send", "refused", "d"), asyncio.Future()}
            done, _ = await asyncio.wait(futures, return_when=asyncio.FIRST_EXCEPTION)
            assert len(done) == 1

        async with quorumlog.aio.connect(target.bootstrap) as client:
            producer = target.producer if blocking else client.producer()
            with pytest.raises(DeliveryFailed, match=r"in\[0\] at offset 0"):
                await member(client).run(handle)
            with contextlib.suppress(DeliveryFailed):
                await client.close()

    asyncio.run(main())
