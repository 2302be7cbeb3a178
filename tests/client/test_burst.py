"""The fast path of `send` does what the full path does. The wall clock stands still, so that it is always tried."""

import asyncio
import contextlib
import random
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

import quorumlog
from quorumlog.aio.producing.burst import Burst
from quorumlog.aio.producing.routes import Route
from quorumlog.core.producer.core import ProducerCore, ProducerSettings
from quorumlog.core.producer.partitioner import StickyPartitioner
from quorumlog.core.producer.send_plan import headers_of
from quorumlog.proto.murmur2 import partition_for_key
from quorumlog.util.process import PROCESS
from tests.client.signals import signal_at


@pytest.fixture(autouse=True)
def clock_ms(monkeypatch):
    now = [1_800_000_000_000]
    monkeypatch.setattr("quorumlog.aio.producing.buffering.wall_ms", lambda: now[0])
    monkeypatch.setattr("quorumlog.aio.producing.burst.wall_seconds", lambda: (now[0] + 0.5) / 1000)
    return now


@pytest.fixture
def core():
    core = ProducerCore(ProducerSettings(buffer_memory=2000), 1, 0, random.Random(1))
    core.append("t", bytes(16), 0, b"v", b"k", (), 1, now=0.0)
    return core


@pytest.fixture
def burst(core, clock_ms):
    burst = Burst(core, Route(bytes(16), StickyPartitioner(1, random.Random(1)), False), None, clock_ms[0], 0.0)
    assert burst.append(b"v", b"k", None) is not None
    return burst


def test_mixed_records_of_several_threads_are_where_their_futures_say(fake):
    fake.create("t", 3)

    def send(seed):
        rng, sent = random.Random(seed), []
        for number in range(1000):
            key, partition = rng.choice([None, b"a", b"b"]), rng.choice([None, None, 2])
            value, headers = rng.choice([None, *[b"%d" % number] * 9]), rng.choice([(("h", b"1"),), *[()] * 9])
            future = producer.send("t", value, key=key, partition=partition, headers=headers)
            sent.append((future, partition or (key and partition_for_key(key, 3)), (key, value, headers)))
        return sent

    with quorumlog.connect(fake.bootstrap) as client:
        with client.producer(batch_size=2000) as producer, ThreadPoolExecutor(3) as threads:
            sent = [one for part in threads.map(send, range(3)) for one in part]
        stored = {(r.partition, r.offset): (r.key, r.value, r.headers) for r in client.consumer("t", stop="latest")}
    for future, partition, record in sent:
        assert partition in (None, future.result().partition)
        assert stored.pop(future.result()[1:3]) == record
    assert not stored


def test_timestamps_follow_the_clock_and_mistakes_are_raised(fake, clock_ms):
    fake.create("t", 2)

    async def main():
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            sent = []
            async with client.producer() as producer:
                for step in (0, 0, 0, 1, 0, -1, 0):
                    clock_ms[0] += step
                    sent.append((await producer.send("t", "text", partition=1), clock_ms[0] / 1000))
                for value, partition in ((5, 1), (b"v", True)):
                    with pytest.raises(quorumlog.InvalidRequest):
                        await producer.send("t", value, partition=partition)
                with pytest.raises(quorumlog.RecordTooLarge):
                    await producer.send("t", bytes(2 << 20), partition=1)
            with pytest.raises(quorumlog.Closed):
                await producer.send("t", b"v", partition=1)
            assert all(future.result().timestamp == expected for future, expected in sent)

    asyncio.run(main())


def test_records_with_key_headers_and_compression_take_it(fake, monkeypatch):
    fake.create("t", 1)
    rows = [(b"%d" % n, (("id", b"%d" % n), ("flag", [None, b"", b"x" * 200][n % 3]))) for n in range(200)]
    with quorumlog.connect(fake.bootstrap) as client:
        with client.producer(compression="gzip", linger=60) as producer:
            producer.send("t", b"v", key=b"first")
            core = producer._latest._core
            monkeypatch.setattr(core, "append", full_path := Mock(wraps=core.append))
            for key, headers in rows:
                producer.send("t", b"v", key=key, headers=dict(headers))
        assert full_path.call_count < 10
        assert [(record.key, record.headers) for record in client.consumer("t", stop="latest")][1:] == rows


def test_a_signal_handler_that_raises_leaves_whole_records(core, burst):
    for moment in range(30):
        with contextlib.suppress(KeyboardInterrupt), signal_at(moment, Mock(side_effect=KeyboardInterrupt)):
            burst.append(b"v", b"k", None, (("h", b"1"),))
        (batch,) = core.unsettled_batches()
        assert batch.count == len(batch.keys) == len(batch.timestamps_ms)
        assert list(batch.headers or ()) == list(range(2, batch.count))
        assert core.buffered_bytes == batch.size_bytes == 18 * batch.count + 10 * (batch.count - 2)


def test_it_declines_in_a_signal_handler_after_a_fork_and_without_room(core, burst, monkeypatch):
    with core.lock:
        assert burst.append(b"v", b"k", None) is None
    with monkeypatch.context() as forked:
        forked.setattr(PROCESS, "generation", 99)
        assert burst.append(b"v", b"k", None) is None
    assert burst.append(bytes(2000), b"k", None) is None
    core.end_transaction()
    assert burst.append(b"v", b"k", None) is None


def test_it_joins_any_open_batch_that_is_young_enough_and_extends_its_deadline(clock_ms):
    core = ProducerCore(ProducerSettings(delivery_timeout=100), 1, 0, random.Random(1))
    route = Route(bytes(16), StickyPartitioner(2, random.Random(1)), False)
    batch = core.append("t", bytes(16), 0, b"v", b"k", (), 1, now=0.0)._batch
    assert Burst(core, route, None, clock_ms[0], 1.0).append(b"v", b"k", 0)._batch is batch
    assert Burst(core, route, None, clock_ms[0], 1.0).append(b"v", b"k", 1) is None
    assert Burst(core, route, None, clock_ms[0], 50.0).append(b"v", b"k", 0) is None
    assert (batch.count, batch.deadline) == (2, 101)


def test_headers_that_are_given_again_are_read_as_they_are_now():
    buffer, pair, mapping = bytearray(b"1"), ["a", b"1"], {"a": "1", "b": b"2"}
    for given, change, expected in (
        ([("a", buffer)], lambda: buffer.extend(b"2"), (("a", b"12"),)),
        ([pair], lambda: pair.__setitem__(1, None), (("a", None),)),
        (mapping, lambda: mapping.update(a=mapping.pop("a")), (("b", b"2"), ("a", b"1"))),
        (mapping, lambda: mapping.update(a="é"), (("b", b"2"), ("a", "é".encode()))),
    ):
        assert headers_of(given) == headers_of(given) != expected
        change()
        assert headers_of(given) == expected


def test_a_header_value_that_cannot_be_compared_is_refused_like_any_other():
    class Missing:  # like pandas.NA
        __hash__ = None

        def __eq__(self, other):
            raise TypeError("ambiguous")

    headers_of({"a": b"1"})
    with pytest.raises(quorumlog.InvalidRequest):
        headers_of({"a": Missing()})
