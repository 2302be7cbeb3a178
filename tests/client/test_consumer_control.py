"""Handlers that fail, explicit commits, stopping and pausing."""

import asyncio
import contextlib
import signal
import threading
from itertools import islice

import pytest

import quorumlog
from quorumlog import TopicPartition
from tests.client.reading import Passing, Stepping, fill

P = TopicPartition("orders", 0)


@pytest.fixture
def client(fake):
    fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client:
        client.producer().send_many("orders", list("01234")).result(20)
        yield client


def committed(cluster, group="g"):
    return cluster.groups[group].committed.get(P, (None,))[0]


def wrapped(records):
    for record in records:  # noqa: UP028 - as progress bars do it
        yield record


WRAPPERS = [lambda c: c, iter, wrapped, lambda c: (r for r in c), lambda c: islice(c, 99), lambda c: filter(None, c)]
WRAPPERS += [Passing, Stepping]


@pytest.mark.parametrize("kept", [False, True])
def test_a_record_whose_handler_raised_is_delivered_again(client, kept):
    def handle(record):
        if record.offset == 2:
            raise OSError

    def run(consumer, wrap):
        records = wrap(consumer) if kept else None
        for record in records or wrap(consumer):
            handle(record)

    for wrap in WRAPPERS:
        consumer = client.consumer("orders", stop="latest")
        for _ in range(2):
            with contextlib.suppress(OSError):
                run(consumer, wrap)
        assert [record.offset for record in consumer] == [2, 3, 4]


def test_a_loop_that_ends_without_an_exception_repeats_nothing(client):
    def first(records):
        for record in records:
            return record
        return None

    consumer = client.consumer("orders", stop="latest")
    for record in wrapped(consumer):
        seen = [record]
        break
    seen += [first(consumer), *islice(consumer, 1), next(r for r in consumer), *consumer]
    assert [record.offset for record in seen] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("way", ["batches", "values"])
def test_a_failed_list_is_not_committed_afterwards_and_comes_again(fake, client, way):
    consumer = client.consumer("orders", group="g", commit="manual", stop="latest")
    lists = getattr(consumer, way)()
    with contextlib.suppress(OSError):
        for _ in lists:
            raise OSError
    consumer.commit()
    assert committed(fake) == 0
    assert [len(items) for items in lists] == [5]


def test_asyncio_tells_an_exception_from_a_break_and_can_stop(fake, client):
    async def read():
        seen = []
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            consumer = client.consumer("orders", group="g")
            async for record in consumer:
                seen.append(record.offset)
                break
            with contextlib.suppress(OSError):
                async for record in consumer:
                    seen.append(record.offset)
                    raise OSError
            async for record in consumer:
                seen.append(record.offset)
                consumer.stop()
        return seen

    assert asyncio.run(read()) == [0, 1, 1]
    assert committed(fake) == 2


@pytest.mark.parametrize("mode", ["after", "manual"])
def test_a_chosen_position_is_committed_and_survives_the_close(fake, client, mode):
    ways = {
        "record": lambda c, records: c.commit(records[2]),
        "records": lambda c, records: c.commit(reversed(records[:3])),
        "offsets": lambda c, records: c.commit({P: 3}),
        "backwards": lambda c, records: (c.commit(), c.commit({("orders", 0): 3})),
        "seek": lambda c, records: (c.seek(*P, 3), c.commit()),
    }
    for group, commit in ways.items():
        with client.consumer("orders", group=group, commit=mode) as consumer:
            commit(consumer, consumer.poll(timeout=20))
        assert committed(fake, group) == 3, group


def test_committing_a_failed_record_skips_it(client):
    consumer = client.consumer("orders", group="g", stop="latest")
    try:
        for record in consumer:
            raise OSError(record)
    except OSError:
        consumer.commit(record)
    assert [record.offset for record in consumer] == [1, 2, 3, 4]


def test_a_commit_that_cannot_be_right_is_refused(fake, client):
    consumer = client.consumer("orders", group="g")
    next(consumer)
    with pytest.raises(quorumlog.InvalidRequest, match="ends at 5"):
        consumer.commit({P: 6})
    with pytest.raises(quorumlog.InvalidRequest, match="type int"):
        consumer.commit(3)
    with pytest.raises(quorumlog.Fenced, match=r"other\[0\]: not assigned"):
        consumer.commit({("other", 0): 1})
    assert committed(fake) == 0


@pytest.mark.parametrize("method", ["stop", "close"])
def test_a_signal_handler_lets_the_current_record_finish(fake, client, method):
    consumer = client.consumer("orders", group="g")
    previous = signal.signal(signal.SIGUSR1, lambda *_: getattr(consumer, method)())
    try:
        for record in consumer:
            if record.offset == 1:
                signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert (record.offset, committed(fake)) == (1, 2)
    with pytest.raises(quorumlog.Closed):
        consumer.poll()


def test_a_poll_loop_that_is_stopped_commits_its_last_list(fake, client):
    with client.consumer("orders", group="g") as consumer:
        while not consumer.stopped:
            if consumer.poll(max_records=2):
                consumer.stop()
    assert committed(fake) == 2


@pytest.mark.parametrize("topic", ["orders", "missing"])
def test_another_thread_stops_a_consumer_that_waits(client, topic):
    consumer = client.consumer(topic, start="latest", stop=99, wait_for_topics=True)
    threading.Timer(0.1, consumer.stop).start()
    assert list(consumer) == []


def test_paused_partitions_deliver_nothing_and_lose_nothing(fake, client):
    fill(fake, "clicks", 2, 10)
    consumer = client.consumer("clicks", group="g", stop="latest")
    consumer.pause()
    assert consumer.poll(timeout=0.2) == []
    consumer.resume()
    paused = TopicPartition("clicks", next(consumer).partition)
    consumer.pause(paused)
    assert consumer.paused() == {paused}
    assert {next(consumer).partition for _ in range(5)} == {1 - paused.partition}
    assert consumer.poll(timeout=0.1) == []
    with pytest.raises(quorumlog.UnknownPartition):
        consumer.pause([P])
    consumer.resume([paused])
    assert [record.offset for record in consumer] == [1, 2, 3, 4]


def test_close_in_a_signal_handler_ends_an_idle_poll_loop(client):
    consumer = client.consumer("orders", start="latest")

    def handler(signum, frame):
        del signum, frame
        consumer.close()

    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        assert consumer.poll(timeout=0) == []
        signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert (consumer.poll(timeout=20), consumer.stopped) == ([], True)


@pytest.mark.parametrize("failure", [OSError, StopIteration, KeyboardInterrupt])
def test_run_commits_a_record_only_after_its_handler_has_returned(fake, client, failure):
    def handle(record):
        seen.append(record.offset)
        if len(seen) == 3:
            raise failure
        if record.offset == 3:
            consumer.stop()

    seen, consumer = [], client.consumer("orders", group="g")
    for never_runs in (None, asyncio.sleep, wrapped):
        with pytest.raises(quorumlog.InvalidRequest, match="handler"):
            consumer.run(never_runs)
    with pytest.raises(failure):
        consumer.run(handle)
    consumer.commit()
    assert committed(fake) == 2
    consumer.run(handle)
    assert (seen, committed(fake)) == ([0, 1, 2, 2, 3], 4)


def test_asyncio_run_repeats_the_record_of_a_cancelled_handler(fake, client):
    async def handle(record):
        if record.offset == 2:
            asyncio.current_task().cancel()
        await asyncio.sleep(0)
        seen.append(record)

    async def main():
        async with await quorumlog.aio.connect(fake.bootstrap) as connected:
            consumer = connected.consumer("orders", group="g", stop="latest")
            await asyncio.wait([asyncio.create_task(consumer.run(handle))])
            assert len(seen) == 2
            await consumer.run(seen.append)

    seen = []
    asyncio.run(main())
    assert ([record.offset for record in seen], committed(fake)) == ([0, 1, 2, 3, 4], 5)
