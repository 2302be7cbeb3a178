"""A close that is cancelled, and the one after it; a close in a callback, and none at all."""

import asyncio
import os
import subprocess
import sys
import textwrap
import traceback
from concurrent.futures import Future
from typing import Any
from unittest.mock import Mock

import grpc
import pytest

import quorumlog
import quorumlog.aio
from quorumlog.aio.cluster import Cluster
from quorumlog.errors import Outcome
from quorumlog.records import TopicPartition
from quorumlog.sync.session import leave_all
from quorumlog.util.process import PROCESS
from tests.client.reading import fill
from tests.harness.fake_cluster import FakeCluster
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

PARTS = {"Consumer", "Dispatcher", "Fetcher", "Membership", "ProduceStream", "Producer"}


async def cancelled(closing: asyncio.Task[None]) -> None:
    await asyncio.sleep(0)  # it runs until it waits for an answer
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing


def running() -> set[str]:
    """Return what producers and consumers have running in this loop."""
    names = {getattr(task.get_coro(), "__qualname__", "") for task in asyncio.all_tasks()}
    return {name for name in names if name.partition(".")[0] in PARTS}


def test_a_member_whose_close_was_cancelled_does_not_stay_in_the_group(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 50)

    async def scenario() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            consumer = client.consumer("orders", group="g")
            taken = 0
            while taken < 50:
                records = await consumer.poll(timeout=10.0)
                assert records != []
                taken += len(records)
            assert taken == 50
            await cancelled(asyncio.create_task(consumer.close()))
            assert running() == set(), "nothing is left that answers pings or fetches"
            await asyncio.to_thread(until, lambda: not fake.groups["g"].members)
            await consumer.close()
            async with client.consumer("orders", group="g") as next_member:
                assert await next_member.poll(timeout=10.0) != []

    asyncio.run(scenario())


def test_a_close_goes_on_where_one_was_cancelled_before_the_topic_was_looked_up(fake: FakeCluster) -> None:
    fake.create("orders", 1)

    async def scenario() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            consumer = client.consumer("orders")
            opening = asyncio.create_task(consumer.open())
            await asyncio.sleep(0)
            closing = asyncio.create_task(consumer.close())
            await asyncio.sleep(0)
            closing.cancel()
            await asyncio.gather(opening, closing, return_exceptions=True)
            await consumer.close()
            with pytest.raises(quorumlog.Closed):
                await consumer.poll(timeout=0)
            assert running() == set()

    asyncio.run(scenario())


def test_a_producer_whose_close_was_cancelled_tells_the_next_what_was_given_up(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.hold_acks = asyncio.Event()

    async def scenario() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            producer = client.producer()
            await producer.send("orders", b"v")
            await cancelled(asyncio.create_task(producer.close()))
            with pytest.raises(quorumlog.DeliveryFailed, match="closed before the records were acknowledged"):
                await producer.close()
            await producer.close()

    asyncio.run(scenario())


def test_a_client_whose_close_was_cancelled_is_closed_by_the_next(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 5)
    fake.hold_acks = asyncio.Event()

    async def scenario() -> None:
        client = await quorumlog.aio.connect(fake.bootstrap)
        producer, consumer = client.producer(), client.consumer("orders", group="g")
        assert await consumer.poll(timeout=10.0) != []
        await producer.send("orders", b"v")
        await cancelled(asyncio.create_task(client.close()))
        with pytest.raises(quorumlog.DeliveryFailed):
            await client.close(timeout=0)
        assert (producer.closed, consumer.closed, running()) == (True, True, set())

    asyncio.run(scenario())


def test_a_block_that_is_cancelled_at_any_step_of_its_end_leaves_nothing_open(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(fake, "orders", 1, 5)
    channels: list[grpc.aio.Channel] = []
    open_channel = grpc.aio.insecure_channel

    def opened(address: str, options: Any) -> grpc.aio.Channel:
        channels.append(open_channel(address, options))
        return channels[-1]

    async def block(ends: asyncio.Event, groups: list[str]) -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            for group in groups:
                assert await client.consumer("orders", group=group).poll(timeout=10.0) != []
            ends.set()

    async def cancelled_after(steps: int, groups: list[str]) -> bool:
        ends = asyncio.Event()
        task = asyncio.create_task(block(ends, groups))
        await ends.wait()
        for _ in range(steps):
            await asyncio.sleep(0)
        in_time = task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() == in_time
        assert running() == set(), f"after {steps} steps: a member that is left keeps its partitions for good"
        states = {channel.get_state() for channel in channels}
        assert states == {grpc.ChannelConnectivity.SHUTDOWN}, f"after {steps} steps"
        return in_time

    async def scenario() -> None:
        assert await cancelled_after(0, ["first", "second"])
        steps = 0
        while await cancelled_after(steps, []):
            steps += 1
        assert steps > 1

    monkeypatch.setattr(grpc.aio, "insecure_channel", opened)
    asyncio.run(scenario())


def test_a_connect_that_has_failed_and_is_cancelled_while_it_closes_leaves_nothing_open(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    channels: list[grpc.aio.Channel] = []
    connect = Cluster.connect

    async def fails_as_it_is_cancelled(self: Cluster, timeout: float | None) -> None:
        await connect(self, timeout)
        channels.append((await self.pool.get(fake.addresses[0], 10.0)).channel)
        task = asyncio.current_task()
        assert task is not None
        task.cancel()  # which is met at the first wait of the close
        raise quorumlog.TimedOut("nobody answers")

    async def scenario() -> None:
        with pytest.raises(asyncio.CancelledError):
            await quorumlog.aio.connect(fake.bootstrap)
        assert [channel.get_state() for channel in channels] == [grpc.ChannelConnectivity.SHUTDOWN]

    monkeypatch.setattr(Cluster, "connect", fails_as_it_is_cancelled)
    asyncio.run(scenario())


def test_a_block_that_is_cancelled_at_its_end_says_what_is_lost_by_that(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.hold_acks = asyncio.Event()

    async def block() -> None:
        async with asyncio.timeout(None) as scope, quorumlog.aio.connect(fake.bootstrap) as client:
            await client.producer().send("orders", b"v")
            scope.reschedule(0.0)

    with pytest.raises(TimeoutError) as caught:
        asyncio.run(block())
    assert "closed before the records were acknowledged" in "".join(traceback.format_exception(caught.value))


def test_time_is_up_in_the_usual_way_for_a_task_that_tidies_up_after_its_cancellation(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.create("empty", 1)
    fake.hold_acks = asyncio.Event()

    async def scenario() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client, client.producer() as producer:
            consumer = client.consumer("empty")
            await producer.send("orders", b"v")
            await consumer.open()
            task = asyncio.current_task()
            assert task is not None
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asyncio.Event().wait()
            assert await consumer.poll(timeout=0.01) == []
            with pytest.raises(quorumlog.TimedOut):
                await producer.flush(timeout=0.01)
            with pytest.raises(quorumlog.DeliveryFailed):
                await producer.close(timeout=0)

    asyncio.run(scenario())


@pytest.mark.parametrize(("call", "outcome"), [("offsets", Outcome.NONE), ("list", Outcome.UNKNOWN)])
def test_a_call_that_is_under_way_when_its_client_closes_says_so(
    fake: FakeCluster, call: str, outcome: Outcome
) -> None:
    fake.create("orders", 1)
    fake.hold_topics = asyncio.Event()

    async def scenario() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            calling = asyncio.ensure_future(client.offsets("orders") if call == "offsets" else client.topics.list())
            await asyncio.to_thread(until, lambda: fake.questions > 0)
        await asyncio.wait([calling])
        assert not calling.cancelled(), "a task group would pass over that without a word"
        with pytest.raises(quorumlog.Closed, match=r"the client is closed.*connect again") as caught:
            calling.result()
        assert caught.value.outcome is outcome

    asyncio.run(scenario())


def test_a_closed_client_does_not_connect_again(fake: FakeCluster) -> None:
    fake.create("orders", 1)

    async def scenario() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            pass
        with pytest.raises(quorumlog.Closed, match="connect again"):
            await client.topics.list()
        with pytest.raises(quorumlog.Closed, match="connect again"):
            client.producer()
        with pytest.raises(quorumlog.Closed, match="connect again"):
            client.consumer("orders")

    asyncio.run(scenario())


def test_a_client_that_closes_says_first_what_its_producers_have_lost(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 5)
    fake.hold_acks = asyncio.Event()

    async def scenario() -> None:
        client = await quorumlog.aio.connect(fake.bootstrap)
        consumer = client.consumer("orders", group="g", on_revoke=Mock(side_effect=OSError("in the callback")))
        assert await consumer.poll(timeout=10.0) != []
        for _ in range(2):
            await client.producer().send("orders", b"v")
        with pytest.raises(quorumlog.DeliveryFailed, match=r"2 record\(s\)") as failed:
            await client.close(timeout=1)
        assert "OSError: in the callback" in "".join(failed.value.__notes__)

    asyncio.run(scenario())


@pytest.mark.usefixtures("unlimited_lookups")
def test_a_client_whose_close_was_cancelled_tells_the_next_what_was_lost_before(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.create("orders", 1)
    fake.hold_acks = asyncio.Event()

    async def scenario() -> None:
        client = await quorumlog.aio.connect(fake.bootstrap)
        await client.producer(delivery_timeout=0.1).send("orders", b"v")
        with monkeypatch.context() as cancelled_at:
            cancelled_at.setattr(client.producer(), "close", Mock(side_effect=asyncio.CancelledError))
            with pytest.raises(asyncio.CancelledError):
                await client.close()
        with pytest.raises(quorumlog.DeliveryFailed):
            await client.close()

    asyncio.run(scenario())


def test_a_callback_sends_its_last_results_while_the_client_closes(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 5)
    fake.create("totals", 1)

    def send_last(_: set[TopicPartition]) -> None:
        producer.send("totals", b"5")

    with quorumlog.connect(fake.bootstrap) as client:
        producer = client.producer()
        next(client.consumer("orders", group="g", on_revoke=send_last))
    assert fake.values("totals") == [b"5"]


@pytest.mark.slow
def test_a_callback_that_hangs_leaves_time_for_records_while_the_client_closes(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 5)
    fake.create("totals", 1)

    async def scenario() -> None:
        async def hang(_: set[TopicPartition]) -> None:
            try:
                await asyncio.Event().wait()
            finally:
                await producer.send("totals", b"5")

        client = await quorumlog.aio.connect(fake.bootstrap)
        consumer, producer = client.consumer("orders", group="g", on_revoke=hang), client.producer()
        assert await consumer.poll(timeout=10.0) != []
        await client.close(timeout=4)

    asyncio.run(scenario())
    assert fake.values("totals") == [b"5"]


def test_a_callback_can_close_its_consumer(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 5)

    async def scenario() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            closed = asyncio.Event()
            revoked: list[set[TopicPartition]] = []

            async def on_assign(partitions: set[TopicPartition]) -> None:
                await consumer.close()
                assert revoked == [partitions]
                closed.set()

            consumer = client.consumer("orders", group="g", on_assign=on_assign, on_revoke=revoked.append)
            await consumer.open()
            async with asyncio.timeout(20):
                await closed.wait()
            await consumer.close()
            assert running() == set()

    asyncio.run(scenario())


def test_a_client_closes_what_several_threads_have_made_at_once(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with quorumlog.connect(fake.bootstrap) as client:
        made = [client.consumer("orders")]
        others = [lambda: client.consumer("orders")]

        def closed(consumer: quorumlog.aio.Consumer) -> bool:
            while others:  # as a second thread does, while the first one looks at what there is
                made.append(others.pop()())
            return consumer._closed

        with monkeypatch.context() as meanwhile:
            meanwhile.setattr(quorumlog.aio.Consumer, "closed", property(closed))
            made.append(client.consumer("orders"))
    assert [consumer._consumer.closed for consumer in made] == [True] * 3


def test_a_close_in_a_callback_is_refused_and_closes_nothing(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    refusal: Future[BaseException] = Future()
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:

        def close(_: quorumlog.SendFuture) -> None:
            try:
                client.close()
            except quorumlog.InvalidRequest as error:
                refusal.set_result(error)

        fake.hold_acks = asyncio.Event()  # the callback of a send that is done is called here, and may close
        producer.send("orders", b"a").add_done_callback(close)
        fake.loop.call_soon_threadsafe(fake.hold_acks.set)
        assert "do it in another thread" in str(refusal.result(20))
        futures = [producer.send("orders", b"b") for _ in range(10)]
        producer.flush(timeout=20)
        assert [future.result(20).offset for future in futures] == list(range(1, 11))


def run(program: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "GRPC_VERBOSITY": "NONE"}
    command = [sys.executable, "-c", textwrap.dedent(program)]
    return subprocess.run(command, env=environment, timeout=60, check=False, capture_output=True, text=True)


def test_a_program_that_ends_without_a_close_delivers_what_it_has_sent(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    ended = run(f"""
        import quorumlog

        def main():
            producer = quorumlog.connect({fake.bootstrap!r}).producer()
            for number in range(1000):
                producer.send("orders", b"%d" % number)

        main()
    """)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert fake.values("orders") == [b"%d" % number for number in range(1000)]


@pytest.mark.slow
def test_a_program_that_ends_without_a_close_says_what_it_has_lost(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.hold_acks = asyncio.Event()
    ended = run(f"""
        import quorumlog, quorumlog.sync
        quorumlog.sync.EXIT_SECONDS = 0.1
        client = quorumlog.connect({fake.bootstrap!r})
        client.producer().send("orders", b"v")
    """)
    assert "ended without closing its client: 1 record(s) for orders[0] were not delivered" in ended.stderr


@pytest.mark.slow
def test_a_callback_that_never_returns_does_not_keep_a_program_from_ending(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    ended = run(f"""
        import threading, quorumlog, quorumlog.sync
        quorumlog.sync.EXIT_SECONDS = 0.1
        held = threading.Event()
        client = quorumlog.connect({fake.bootstrap!r})
        producer = client.producer()

        def hold(_):
            if threading.current_thread() is not threading.main_thread():  # which calls it where the ack was faster
                held.set()
                threading.Event().wait()

        while not held.wait(0.01):
            producer.send("orders", b"v").add_done_callback(hold)
    """)
    assert "ended without closing its client: a callback blocks the client's background thread" in ended.stderr


@pytest.mark.slow
def test_a_program_that_ends_without_a_close_tells_what_its_consumers_give_back(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    ended = run(f"""
        import quorumlog
        client = quorumlog.connect({fake.bootstrap!r})
        consumer = client.consumer("orders", group="g", on_revoke=lambda partitions: print(*partitions))
        next(consumer)
    """)
    assert (ended.stdout, ended.stderr) == ("orders[0]\n", "")


@pytest.mark.slow
def test_a_thread_that_consumes_on_after_the_main_one_has_ended_is_called_back(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    ended = run(f"""
        import threading, quorumlog

        def consume():
            threading.main_thread().join()
            with quorumlog.connect({fake.bootstrap!r}) as client:
                with client.consumer("orders", group="g", on_assign=lambda partitions: print(*partitions)) as consumer:
                    next(consumer)

        threading.Thread(target=consume).start()
    """)
    assert (ended.stdout, ended.stderr) == ("orders[0]\n", "")


@pytest.mark.slow
def test_a_consumer_whose_callback_never_returns_does_not_keep_a_program_from_ending(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    ended = run(f"""
        import threading, quorumlog
        with quorumlog.connect({fake.bootstrap!r}) as client:
            consumer = client.consumer("orders", group="g", on_revoke=lambda partitions: threading.Event().wait())
            next(consumer)
            consumer.close(timeout=0.1)
    """)
    assert (ended.returncode, ended.stderr) == (0, "")


@pytest.mark.slow
def test_a_program_whose_signal_handler_closes_the_client_ends_as_that_says(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 1)
    ended = run(f"""
        import signal, sys, quorumlog

        def end(*_):
            client.close()
            sys.exit(0)

        signal.signal(signal.SIGTERM, end)
        client = quorumlog.connect({fake.bootstrap!r})
        with client.producer() as producer, client.consumer("orders") as consumer:
            for record in consumer:
                signal.raise_signal(signal.SIGTERM)
    """)
    assert (ended.returncode, ended.stderr) == (0, "")


def test_an_exit_in_a_callback_does_not_end_its_client(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    with quorumlog.connect(fake.bootstrap) as client:
        consumer = client.consumer("orders", group="g", on_revoke=lambda partitions: sys.exit("no more"))
        next(consumer)
        with pytest.raises(quorumlog.Fatal, match="SystemExit: no more"):
            consumer.close()
        assert client.topics.list()


def test_a_forked_child_that_ends_leaves_its_parents_client_alone(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        with monkeypatch.context() as child:
            child.setattr(PROCESS, "generation", PROCESS.generation + 1)
            leave_all()
        assert caplog.messages == []
        assert producer.send("orders", b"v").result(20).offset == 0
