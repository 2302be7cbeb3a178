"""A producer's stream writes small requests at once, without its writing task, and reads results in a socket callback.

In `await (await producer.send(...))`, the inner await buffers the record, and the outer one waits for its result.
The fake cluster's `requests` has a list for each request, with the number of records in each of its batches.
"""

import asyncio
import time

import pytest

import quorumlog
from quorumlog import aio
from quorumlog.aio.http2.channel import Call
from quorumlog.aio.producing.produce_stream import DIRECT_BYTES_MAX


def streams_of(producer):
    return dict(producer._dispatcher._streams)


@pytest.mark.parametrize("windows_are_full", [False, True])
def test_a_small_request_overtakes_none_that_waits_to_be_written(fake, monkeypatch, windows_are_full):
    fake.create("orders", 1)
    sizes = [1, DIRECT_BYTES_MAX + 1, 2, 3]
    try_write = Call.try_write

    def refuse_once(*_):
        """As when HTTP/2's flow-control windows are full."""
        monkeypatch.setattr(Call, "try_write", try_write)
        return False

    async def main():
        async with aio.connect(fake.bootstrap) as client, client.producer(linger=0) as producer:
            await (await producer.send("orders", b""))
            if windows_are_full:
                monkeypatch.setattr(Call, "try_write", refuse_once)
            for size in sizes:
                await producer.send("orders", bytes(size))
                producer._dispatcher._pump()  # one request each, before the writing task can run

    asyncio.run(main())
    assert [len(value) for value in fake.values("orders")] == [0, *sizes]
    assert fake.requests == [[1]] * 5, "a request out of order would have been refused, and sent again"


def raise_error(_):
    raise ValueError("a bug in the callback")


def raise_cancelled(_):
    raise asyncio.CancelledError


def block(_):
    time.sleep(0.3)


@pytest.mark.parametrize("callback", [raise_error, raise_cancelled, block])
def test_a_callback_that_raises_or_blocks_leaves_the_stream_and_other_callbacks_alone(fake, callback):
    fake.create("orders", 4)

    async def main():
        async with aio.connect(fake.bootstrap) as client, client.producer() as producer:
            await (await producer.send("orders", b"first", partition=0))
            streams = streams_of(producer)
            futures = [await producer.send("orders", b"v", partition=partition) for partition in (0, 0, 2)]
            futures[0].add_done_callback(callback)
            called_back = []
            for future in futures:
                future.add_done_callback(called_back.append)
            await producer.flush(timeout=20)
            assert called_back == futures
            assert (await (await producer.send("orders", b"last", partition=0))).offset == 3
            assert streams_of(producer) == streams

    asyncio.run(main())


def test_a_failure_to_write_at_once_ends_only_the_stream_and_the_record_is_sent_again(fake, monkeypatch, caplog):
    fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send("orders", b"first").result(20)
        monkeypatch.setattr(Call, "try_write", lambda *_: 1 / 0)
        assert producer.send("orders", b"second").result(20).offset == 1
    assert "ZeroDivisionError" in caplog.text


def test_handlers_that_are_answered_together_send_their_next_records_together(fake):
    fake.create("orders", 8)

    async def handle(producer, partition):
        for _ in range(5):
            await (await producer.send("orders", b"v", partition=partition))

    async def main():
        async with aio.connect(fake.bootstrap) as client, client.producer(linger=60) as producer:
            await (await producer.send("orders", b"first", partition=0))
            # These partitions have the same leader.
            await asyncio.gather(*(handle(producer, partition) for partition in (0, 2, 4, 6)))

    asyncio.run(main())
    assert fake.requests[1:] == [[1, 1, 1, 1]] * 5


@pytest.mark.parametrize(("options", "waits"), [({}, True), ({"linger": 0.005}, False), ({"linger": "5ms"}, False)])
def test_only_a_producer_without_a_linger_of_its_own_waits_for_answers(fake, options, waits):
    with quorumlog.connect(fake.bootstrap) as client, client.producer(**options) as producer:
        assert producer._producer._settings.waits_for_answers is waits
