"""Clients that are dropped, blocked, or used from the wrong place, and trouble that lasts."""

import asyncio
import gc
import logging
import threading

import pytest

import quorumlog
from quorumlog.aio.background import Background
from tests.harness.ports import free_ports
from tests.harness.waiting import until


@pytest.fixture(autouse=True)
def partition(fake):
    return fake.create("t", 1)[0]


def test_dropped_producers_and_clients_deliver_and_release_everything(fake):
    client = quorumlog.connect(fake.bootstrap)
    thread, pool, lifetime = client._portal._thread, client._client._cluster.pool, client._client._lifetime
    client.producer().send("t", b"a")
    until(lambda: not lifetime.producers())
    producer = client.producer()
    del client
    gc.collect()
    producer.send("t", b"b")
    del producer
    thread.join(20)
    assert (thread.is_alive(), pool.closed, fake.values("t")) == (False, True, [b"a", b"b"])


def test_a_client_that_could_not_connect_is_freed():
    def clients():
        gc.collect()
        return sum(type(one) is quorumlog.aio.Client for one in gc.get_objects())

    before = clients()
    with pytest.raises(quorumlog.ConnectionFailed):
        quorumlog.connect(f"127.0.0.1:{free_ports(1)[0]}", timeout=0.1)
    until(lambda: clients() <= before)


def test_a_dropped_asyncio_client_closes_its_connections(fake):
    async def main():
        client = await quorumlog.aio.connect(fake.bootstrap)
        pool = client._cluster.pool
        await client.producer().send("t", b"v")
        del client
        await asyncio.to_thread(until, lambda: gc.collect() is not None and pool.closed)

    asyncio.run(main())
    assert fake.values("t") == [b"v"]


@pytest.mark.parametrize("steps", range(5))
def test_the_end_of_asyncio_run_delivers_what_is_buffered(fake, caplog, steps):
    async def main():
        await (await quorumlog.aio.connect(fake.bootstrap)).producer().send("t", b"v")
        for _ in range(steps):
            await asyncio.sleep(0)

    asyncio.run(main())
    assert fake.values("t") == [b"v"]
    assert "not delivered" not in caplog.text


@pytest.mark.usefixtures("unlimited_lookups")
def test_what_cannot_be_delivered_without_close_is_logged(fake, caplog, monkeypatch):
    async def main():
        await (await quorumlog.aio.connect(fake.bootstrap)).producer().send("t", b"v")

    monkeypatch.setattr("quorumlog.aio.lifetime.EXIT_SECONDS", 0.05)
    fake.hold_acks = asyncio.Event()
    asyncio.run(main())
    assert "event loop ended without closing its client: 1 record(s)" in caplog.text
    quorumlog.connect(fake.bootstrap).producer(delivery_timeout=0.05).send("t", b"v")
    until(lambda: "dropped without close(): 1 record(s)" in caplog.text)


def test_only_the_clients_own_event_loop_is_special(fake):
    async def cell():
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            with quorumlog.connect(fake.bootstrap) as blocking:
                assert blocking.producer().send("t", b"v").result(20).offset == 0
            with pytest.raises(quorumlog.InvalidRequest, match="await the future"):
                (await client.producer().send("t", b"v")).result()
            with pytest.raises(quorumlog.InvalidRequest, match="another event loop"):
                await asyncio.to_thread(asyncio.run, client.topics.list())

    asyncio.run(cell())


@pytest.mark.parametrize("ended", [False, True])
def test_use_in_a_later_event_loop_names_that_cause(fake, ended):
    async def connect():
        client = await quorumlog.aio.connect(fake.bootstrap)
        producer = client.producer()
        await (await producer.send("t", b"v"))
        return client, producer, client.consumer("t")

    with asyncio.Runner() as first:
        client, producer, consumer = first.run(connect())
        if ended:
            first.close()
        calls = client.topics.list(), producer.send("t", b"w"), producer.send_many("t", [b"w"]), consumer.poll()
        for call in calls:
            with pytest.raises(quorumlog.Fatal, match="another event loop"):
                asyncio.run(call)
    asyncio.run(client.close())
    assert fake.values("t") == [b"v"]


def test_calls_time_out_while_a_callback_blocks_the_client(fake, monkeypatch):
    release = threading.Event()
    with quorumlog.connect(fake.bootstrap) as client, monkeypatch.context() as patch:
        patch.setattr("quorumlog.sync.portal.BLOCKED_SECONDS", 0)
        client._portal.hand_over(lambda: release.wait(60))
        for call in (client.topics.list, client.producer().flush, client.consumer("t").poll):
            with pytest.raises(quorumlog.TimedOut, match="a callback blocks"):
                call(timeout=0.01)
        release.set()


def test_a_logging_handler_can_send_while_the_client_logs(fake):
    log = logging.getLogger("quorumlog")

    class Sending(logging.Handler):
        def emit(self, record):
            if record.msg == "first":
                client._portal.hand_over(lambda: log.warning("second"))
            producer.send("t", record.msg, timeout=20).result(20)

    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        log.addHandler(handler := Sending())
        try:
            log.warning("first")
            until(lambda: fake.values("t") == [b"first", b"second"])
        finally:
            log.removeHandler(handler)


def test_an_unreachable_advertised_address_is_named(fake, partition, caplog, monkeypatch):
    monkeypatch.setattr("quorumlog.aio.rpc.trouble.LASTING_SECONDS", 0)
    partition.leader = f"127.0.0.1:{free_ports(1)[0]}"
    cause = f"advertises {partition.leader}"
    with quorumlog.connect(fake.bootstrap) as client:
        consumer, producer = client.consumer("t"), client.producer()
        until(lambda: consumer.poll(timeout=0.05) == [] and cause in caplog.text)
        producer.send("t", b"v")
        until(producer._producer._core.trouble)
        with pytest.raises(quorumlog.TimedOut, match=cause):
            producer.flush(timeout=0)
        with pytest.raises(quorumlog.DeliveryFailed, match=cause):
            producer.close(timeout=0)
    assert caplog.text.count(cause) == 1


def test_a_read_that_times_out_names_the_setting_before_the_failure_has_lasted(fake, partition, caplog, monkeypatch):
    monkeypatch.setattr("quorumlog.aio.rpc.trouble.LASTING_SECONDS", 3600)
    monkeypatch.setattr("quorumlog.aio.rpc.trouble._UNREACHED_SECONDS", 0)
    partition.leader = f"127.0.0.1:{free_ports(1)[0]}"
    with quorumlog.connect(fake.bootstrap) as client:
        consumer = client.consumer("t")
        until(lambda: consumer.poll(timeout=0.05) == [] and "client_advertised" in caplog.text)


def test_on_waiting_hears_how_long_an_advertised_address_has_refused(fake, partition, monkeypatch):
    monkeypatch.setattr("quorumlog.aio.rpc.trouble.LASTING_SECONDS", 0)
    partition.leader, waits = f"127.0.0.1:{free_ports(1)[0]}", []

    def told():
        return any(one.seconds > 0.3 and "advertises" in one.cause.hint for one in waits)

    with quorumlog.connect(fake.bootstrap, on_waiting=waits.append) as client:
        consumer = client.consumer("t")
        until(lambda: consumer.poll(timeout=0.05) == [] and told())


def test_hidden_work_is_not_interrupted_when_all_tasks_are_cancelled():
    starts = []

    async def work():
        starts.append(None)
        await asyncio.Event().wait()

    async def main():
        hidden = Background(work, hidden=True)
        await asyncio.sleep(0)
        assert asyncio.all_tasks() == {asyncio.current_task()}
        hidden.cancel()
        await asyncio.wait([hidden])
        assert (hidden.cancelled(), len(starts)) == (True, 1)

    asyncio.run(main())
