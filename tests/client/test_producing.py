"""The producer over a real gRPC connection."""

import asyncio
import contextlib
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any
from unittest.mock import Mock

import pytest

import quorumlog
from quorumlog import aio
from quorumlog.aio.producing.dispatch import Dispatcher
from quorumlog.core.producer.batch import PendingBatch
from quorumlog.core.producer.core import ProducerCore
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.sync.portal import Portal
from tests.client.signals import signal_at
from tests.harness.fake_cluster import FakeCluster


def test_a_record_is_acknowledged_with_its_place(fake: FakeCluster) -> None:
    fake.create("orders", 3)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        metadata = producer.send("orders", b"v", key=b"k", headers={"trace": b"1"}, timestamp=1700000000.5).result(10)
        assert (metadata.topic, metadata.offset, metadata.timestamp) == ("orders", 0, 1700000000.5)
        assert fake.topics["orders"][metadata.partition].values() == [b"v"]


def test_records_with_the_same_key_keep_their_order(fake: FakeCluster) -> None:
    fake.create("orders", 5)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        for number in range(500):
            producer.send("orders", b"%d" % number, key=b"the key")
    logs = [partition.values() for partition in fake.topics["orders"]]
    assert [log for log in logs if log] == [[b"%d" % number for number in range(500)]]


def test_leaving_the_context_flushes(fake: FakeCluster) -> None:
    fake.create("orders", 2)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send_many("orders", [b"%d" % number for number in range(10_000)])
    assert sorted(fake.values("orders")) == sorted(b"%d" % number for number in range(10_000))


def test_send_many_keeps_keys_nulls_and_order(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    values = [b"a", None, b"c"]
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        (appended,) = producer.send_many("orders", values, keys=[b"x", None, b"z"]).result(10)
        assert (appended.base_offset, appended.count) == (0, 3)
        with client.consumer("orders", stop="latest") as consumer:
            assert [(record.key, record.value) for record in consumer] == [(b"x", b"a"), (None, None), (b"z", b"c")]


@pytest.mark.parametrize("given", [iter, dict.fromkeys, deque], ids=["iterator", "dict", "deque"])
def test_send_many_takes_whatever_can_be_iterated_over(
    fake: FakeCluster, given: Callable[[list[bytes]], Iterable[bytes]]
) -> None:
    (partition,) = fake.create("orders", 1)
    values = [b"%d" % number for number in range(100)]

    async def send() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client, client.producer() as producer:
            await producer.send_many("orders", given(values), keys=given(values))

    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send_many("orders", given(values), keys=given(values))
    assert partition.values() == values
    asyncio.run(send())
    assert partition.values() == values * 2


def test_a_record_leaves_at_once_while_nothing_is_in_flight(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client, client.producer(linger=3600) as producer:
        assert producer.send("orders", b"v").result(10).offset == 0


def test_records_gather_while_a_request_is_in_flight(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.hold_acks = asyncio.Event()
    with quorumlog.connect(fake.bootstrap) as client, client.producer(linger=3600) as producer:
        producer.send("orders", b"first")
        futures = [producer.send("orders", b"%d" % number) for number in range(100)]
        assert not futures[0].done()
        fake.loop.call_soon_threadsafe(fake.hold_acks.set)
        producer.flush(timeout=20)
        assert all(future.done() for future in futures)
    assert len(fake.requests) <= 4, "linger gathers what is sent while a request is out"


def test_a_broken_stream_neither_loses_nor_doubles(fake: FakeCluster) -> None:
    fake.create("orders", 2)
    fake.lost_answers = 3
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        futures = [producer.send("orders", b"%d" % number) for number in range(1000)]
        producer.flush(timeout=30)
        assert all(future.result().offset >= 0 for future in futures)
    assert sorted(fake.values("orders")) == sorted(b"%d" % number for number in range(1000))


def test_after_a_long_sleep_of_the_machine_a_log_need_not_remember_the_producer(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    (partition,) = fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send("orders", b"before").result(10)
        monkeypatch.setattr("quorumlog.aio.producing.dispatch.asleep", lambda: 7 * 86_400.0)
        producer.send("orders", b"after").result(10)
    assert [(batch.producer_epoch, batch.base_sequence) for batch in partition.batches] == [(0, 0), (1, 0)]


def test_a_new_leader_is_followed(fake: FakeCluster) -> None:
    (partition,) = fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send("orders", b"1").result(10)
        partition.leader, partition.leader_id, partition.leader_epoch = fake.addresses[1], 2, 2
        assert producer.send("orders", b"2").result(10).offset == 1


def test_a_paused_leader_is_left_once_another_one_is_elected(fake: FakeCluster) -> None:
    (partition,) = fake.create("orders", 1)
    fake.hold_acks = asyncio.Event()
    fake.hold_node = fake.addresses[0]
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        future = producer.send("orders", b"v")
        partition.leader, partition.leader_id, partition.leader_epoch = fake.addresses[1], 2, 2
        assert future.result(10).offset == 0, "the answer comes from the new leader while the old one keeps silent"
    assert fake.values("orders") == [b"v"]


def test_a_leader_is_found_although_the_node_that_is_asked_first_is_cut_off_from_it(fake: FakeCluster) -> None:
    fake.create("orders", 2)
    fake.cut_off = fake.addresses[0]
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        assert producer.send("orders", b"v", partition=1).result(20).offset == 0


def test_records_wait_while_another_cluster_has_the_address_of_their_leader(fake: FakeCluster) -> None:
    fake.create("orders", 2)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send("orders", b"before", partition=0).result(10)
        client.groups.list()  # speaks to the other node as well
        own = fake.cluster_id, fake.topics
        fake.cluster_id, fake.topics = b"another cluster.", {}
        fake.restart()
        future = producer.send("orders", b"v", partition=1)
        assert fake.misled.wait(20)
        fake.cluster_id, fake.topics = own
        fake.restart()
        assert future.result(20).offset == 0


def test_a_node_that_knows_no_leader_of_the_metadata_is_not_asked_first_about_topics(fake: FakeCluster) -> None:
    (partition,) = fake.create("orders", 1)
    fake.adrift = fake.addresses[0]

    async def main() -> None:
        async with aio.connect(fake.bootstrap) as client:
            assert (await client._cluster.topic("orders", 20.0)).topic_id == partition.topic_id

    asyncio.run(main())


def test_a_client_hears_of_a_new_node_before_it_needs_it(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.aio.cluster.KEEP_UP_SECONDS", 0.01)
    fake.create("orders", 2)
    old, new = fake.addresses

    async def main() -> None:
        fake.outsider = new
        async with aio.connect(old) as client, client.producer() as producer, asyncio.timeout(20):
            fake.outsider = ""
            while new not in client._cluster.cache.addresses():  # noqa: ASYNC110 - nothing else tells it
                await asyncio.sleep(0.01)
            fake.outsider = old
            assert (await (await producer.send("orders", b"v", partition=1))).offset == 0

    asyncio.run(main())


def test_an_unknown_topic_is_named_with_the_fix(fake: FakeCluster) -> None:
    with (
        quorumlog.connect(fake.bootstrap) as client,
        client.producer() as producer,
        pytest.raises(quorumlog.UnknownTopic, match="'nowhere'") as caught,
    ):
        producer.send("nowhere", b"v", timeout=10)
    assert "NAME" not in caught.value.hint
    assert "quorumlog topic create" in caught.value.hint


def test_an_unknown_partition_and_an_object_are_refused_at_once(fake: FakeCluster) -> None:
    fake.create("orders", 2)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        with pytest.raises(quorumlog.UnknownPartition, match="no partition 7, only 0 to 1"):
            producer.send("orders", b"v", partition=7)
        with pytest.raises(quorumlog.InvalidRequest, match=r"value is of type dict.*value_codec"):
            producer.send("orders", {})
        with pytest.raises(quorumlog.InvalidRequest, match=r"'ql\.x' is reserved"):
            producer.send("orders", b"v", headers={"ql.x": b""})
        with pytest.raises(quorumlog.RecordTooLarge, match=r"over the limit of 1048576 bytes.*-c max\.message\.bytes="):
            producer.send("orders", b"x" * (1 << 21))
        with pytest.raises(quorumlog.RecordTooLarge, match="over the limit"):
            producer.send_many("orders", [b"fine", b"x" * (1 << 21)])
    assert fake.values("orders") == []


def test_a_limit_raised_under_a_producer_is_noticed(fake: FakeCluster) -> None:
    for topic in ("one", "many"):
        fake.create(topic, 1)
    large = b"x" * (3 << 20)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        for topic in ("one", "many"):
            producer.send(topic, b"first").result(10)
            fake.limits[topic] = 4 << 20
        assert producer.send("one", large).result(10).offset == 1
        assert [part.base_offset for part in producer.send_many("many", [b"small", large]).result(10)] == [1, 2]


def test_headers_from_an_iterator_survive_a_second_try(fake: FakeCluster) -> None:
    for topic in ("sync", "asyncio"):
        fake.create(topic, 1)
    large = b"x" * (3 << 20)

    async def send() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client, client.producer() as producer:
            await (await producer.send("asyncio", b"first"))
            fake.limits["asyncio"] = 4 << 20
            await producer.send("asyncio", large, headers=iter([("trace", b"1")]))

    asyncio.run(send())
    with quorumlog.connect(fake.bootstrap) as client:
        with client.producer() as producer:
            producer.send("sync", b"first").result(10)
            fake.limits["sync"] = 4 << 20
            producer.send("sync", large, headers=iter([("trace", b"1")]))
        for topic in ("sync", "asyncio"):
            with client.consumer(topic, stop="latest") as consumer:
                assert [record.headers for record in consumer] == [(), (("trace", b"1"),)]


def test_a_limit_that_stands_is_not_asked_for_with_every_record_it_refuses(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.limits["orders"] = 4096
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send("orders", b"first").result(10)
        before = fake.questions
        for _ in range(100):
            with pytest.raises(quorumlog.RecordTooLarge, match="over the limit of 1048576 bytes"):
                producer.send("orders", b"x" * (1 << 21))
        assert before < fake.questions < before + 50


def test_flush_raises_for_what_was_not_delivered(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.refuse = lambda part: make_error(pb.RECORD_TOO_LARGE, "orders takes at most 10 bytes")
    with quorumlog.connect(fake.bootstrap) as client:
        producer = client.producer()
        future = producer.send("orders", b"v")
        with pytest.raises(quorumlog.DeliveryFailed, match=r"1 record.*orders.*takes at most 10 bytes") as caught:
            producer.flush(timeout=10)
        assert caught.value.outcome is quorumlog.Outcome.NOT_APPENDED
        assert caught.value.batches[0].values == (b"v",)
        assert isinstance(future.exception(), quorumlog.DeliveryFailed)
        fake.refuse = lambda part: None
        assert producer.send("orders", b"w").result(10).offset == 0
        producer.close()


def test_each_of_two_flushes_tells_what_was_not_delivered(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.refuse = lambda part: make_error(pb.INVALID_REQUEST, "no")

    async def flush_twice_at_once() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client, client.producer() as producer:
            await producer.send("orders", b"v")
            told = await asyncio.gather(producer.flush(), producer.flush(), return_exceptions=True)
            assert [type(error) for error in told] == [quorumlog.DeliveryFailed] * 2
            await producer.flush()

    asyncio.run(flush_twice_at_once())


def test_leaving_the_context_raises_for_what_was_not_delivered(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.refuse = lambda part: make_error(pb.INVALID_REQUEST, "no")
    with (
        quorumlog.connect(fake.bootstrap) as client,
        pytest.raises(quorumlog.DeliveryFailed),
        client.producer() as producer,
    ):
        producer.send("orders", b"v")


def test_records_for_a_partition_that_the_topic_lacks_since_it_was_made_again_are_given_up(
    fake: FakeCluster,
) -> None:
    fake.create("orders", 2)
    with quorumlog.connect(fake.bootstrap) as client:
        producer = client.producer(delivery_timeout=20.0)
        producer.send("orders", b"v", partition=1).result(10)
        client.topics.delete("orders")
        fake.create("orders", 1, b"again")
        client.consumer("orders").open(timeout=10)  # so that this client has heard of it
        with pytest.raises(quorumlog.DeliveryFailed, match="does not exist"):
            producer.send("orders", b"w", partition=1).result(10)
        with pytest.raises(quorumlog.UnknownPartition, match="no partition 1"):
            producer.send("orders", b"w", partition=1)
        with pytest.raises(quorumlog.DeliveryFailed):
            producer.close()


@pytest.mark.usefixtures("unlimited_lookups")
def test_what_no_answer_came_for_may_be_appended(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.hold_acks = asyncio.Event()
    with quorumlog.connect(fake.bootstrap) as client:
        producer = client.producer(delivery_timeout=0.3)
        error = producer.send("orders", b"v").exception(10)
        assert error is not None
        assert error.outcome is quorumlog.Outcome.UNKNOWN
        assert "doctor" in error.hint
        fake.loop.call_soon_threadsafe(fake.hold_acks.set)
        with pytest.raises(quorumlog.DeliveryFailed):
            producer.close()


@pytest.mark.usefixtures("unlimited_lookups")
def test_what_never_reached_a_connection_is_not_appended(fake: FakeCluster) -> None:
    (partition,) = fake.create("orders", 1)
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))  # and does not listen
        partition.leader = f"127.0.0.1:{refusing.getsockname()[1]}"
        with quorumlog.connect(fake.bootstrap) as client:
            producer = client.producer(delivery_timeout=0.5)
            error = producer.send("orders", b"v").exception(10)
            assert error is not None
            assert error.outcome is quorumlog.Outcome.NOT_APPENDED
            with pytest.raises(quorumlog.DeliveryFailed):
                producer.close()


def test_a_wait_that_runs_out_says_that_its_record_may_yet_be_appended(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    held = fake.hold_acks = asyncio.Event()
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        sent = producer.send("orders", b"v")
        with pytest.raises(quorumlog.TimedOut, match="was not done within") as result:
            sent.result(0.01)
        with pytest.raises(quorumlog.TimedOut, match="not acknowledged within") as flush:
            producer.flush(timeout=0.01)
        fake.loop.call_soon_threadsafe(held.set)
        assert sent.result(20).offset == 0
    assert [result.value.outcome, flush.value.outcome] == [quorumlog.Outcome.UNKNOWN] * 2


def test_a_full_buffer_makes_send_wait_visibly(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.hold_acks = asyncio.Event()
    with quorumlog.connect(fake.bootstrap) as client, client.producer(buffer_memory=100_000) as producer:
        producer.send("orders", b"x" * 90_000)
        with pytest.raises(quorumlog.TimedOut, match="100000 bytes are waiting to be acknowledged"):
            producer.send("orders", b"x" * 90_000, timeout=0.2)
        sender = threading.Thread(target=lambda: producer.send("orders", b"y" * 90_000).result(20))
        sender.start()
        fake.loop.call_soon_threadsafe(fake.hold_acks.set)
        sender.join(20)
        assert not sender.is_alive()
    assert [len(value or b"") for value in fake.values("orders")] == [90_000, 90_000]


def test_records_leave_a_program_that_waits_for_nothing_but_its_sends(fake: FakeCluster) -> None:
    fake.create("orders", 1)

    async def send() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client, client.producer() as producer:
            first = await producer.send("orders", b"first")
            deadline = time.monotonic() + 20
            while not first.done():
                assert time.monotonic() < deadline
                time.sleep(0.001)  # noqa: ASYNC251 - reads the next line
                await producer.send("orders", b"next")

    asyncio.run(send())


def test_a_program_that_tries_again_without_waiting_gets_room(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.hold_acks = hold = asyncio.Event()

    async def send() -> None:
        async with (
            quorumlog.aio.connect(fake.bootstrap) as client,
            client.producer(buffer_memory=100_000) as producer,
        ):
            await producer.send("orders", b"x" * 90_000)
            deadline = time.monotonic() + 20
            while time.monotonic() < deadline:
                with contextlib.suppress(quorumlog.TimedOut):
                    await producer.send("orders", b"y" * 90_000, timeout=0)
                    return
                if fake.requests:
                    fake.loop.call_soon_threadsafe(hold.set)
            pytest.fail("there was never any room")

    asyncio.run(send())


@pytest.mark.parametrize("answered", [False, True])
def test_no_record_is_late_for_the_time_in_which_its_program_blocks_the_loop(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, answered: bool
) -> None:
    fake.create("orders", 1)
    blocked_seconds = 0.0
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + blocked_seconds)

    async def send() -> None:
        nonlocal blocked_seconds
        async with quorumlog.aio.connect(fake.bootstrap) as client, client.producer() as producer:
            await (await producer.send("orders", b"before"))
            future = await producer.send("orders", b"v")
            while answered and len(fake.values("orders")) < 2:  # noqa: ASYNC110 - nothing else tells that it is there
                await asyncio.sleep(0)
            blocked_seconds += 3600
            await producer.send("orders", b"after")
            assert (await future).offset == 1
        assert sum(map(sum, fake.requests)) == 3, "nothing is sent again"

    asyncio.run(send())


def test_many_threads_share_a_producer(fake: FakeCluster) -> None:
    fake.create("orders", 3)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:

        def work(thread: int) -> None:
            for number in range(300):
                producer.send("orders", b"%d-%d" % (thread, number))

        threads = [threading.Thread(target=work, args=(n,)) for n in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert sorted(fake.values("orders")) == sorted(b"%d-%d" % (t, n) for t in range(4) for n in range(300))


def test_a_future_tells_its_callback_and_can_be_awaited(fake: FakeCluster) -> None:
    fake.create("orders", 1)

    async def send() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client, client.producer() as producer:
            future = await producer.send("orders", b"v")
            told: asyncio.Future[int] = asyncio.get_running_loop().create_future()
            future.add_done_callback(lambda done: told.set_result(done.result().offset))
            assert (await future).offset == 0
            assert await told == 0
            with pytest.raises(quorumlog.InvalidRequest, match="await"):
                (await producer.send("orders", b"w")).result()
            assert len(await (await producer.send_many("orders", [b"x"] * 10))) == 1

    asyncio.run(send())


def test_a_callback_that_waits_for_a_lock_keeps_nobody_from_sending(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    counting, called = threading.Lock(), threading.Event()

    def count(_: quorumlog.SendFuture) -> None:
        called.set()
        with counting:
            pass

    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send("orders", b"a").result(10)
        fake.hold_acks = asyncio.Event()
        producer.send("orders", b"b").add_done_callback(count)
        with ThreadPoolExecutor(1) as sender:
            with counting:  # as whoever counts what was sent holds it while sending
                fake.loop.call_soon_threadsafe(fake.hold_acks.set)
                assert called.wait(10)
                sending = sender.submit(producer.send, "orders", b"c")
                assert wait([sending], timeout=10).done
            assert sending.result(10).result(10).offset == 2


@pytest.mark.parametrize(
    "use",
    [
        lambda client, producer, sent: producer.send("orders", b"x"),
        lambda client, producer, sent: producer.send_many("orders", [b"x"]),
        lambda client, producer, sent: producer.flush(),
        lambda client, producer, sent: sent.result(),
        lambda client, producer, sent: client.close(),
    ],
    ids=["send", "send_many", "flush", "result", "close"],
)
def test_a_signal_handler_in_the_middle_of_a_send_is_refused_what_would_wait_for_it(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, use: Callable[..., object]
) -> None:
    fake.create("orders", 1)
    add = PendingBatch.add
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send("orders", b"a").result(10)
        fake.hold_acks = asyncio.Event()
        sent = producer.send("orders", b"b")

        def handle(*_: object) -> None:
            with pytest.raises(quorumlog.InvalidRequest, match="set a flag or raise an exception"):
                use(client, producer, sent)

        def interrupted(*record: Any) -> int:
            signal.raise_signal(signal.SIGUSR1)
            return add(*record)

        before = signal.signal(signal.SIGUSR1, handle)
        monkeypatch.setattr(PendingBatch, "add", interrupted)
        producer.send("orders", b"c")
        signal.signal(signal.SIGUSR1, before)
        fake.loop.call_soon_threadsafe(fake.hold_acks.set)
    assert fake.values("orders") == [b"a", b"b", b"c"]


def test_records_are_looked_for_after_a_signal_handler_has_raised_while_the_loop_was_told_of_others() -> None:
    core = Mock(spec=ProducerCore, unsettled=False, busy_partitions=0)
    core.expire.return_value, core.poll.return_value, core.next_wakeup.return_value = False, [], None

    async def make() -> Dispatcher:
        return Dispatcher(Mock(), core, asyncio.get_running_loop())

    portal = Portal()
    dispatcher = portal.call(make())
    for moment in range(20):
        with contextlib.suppress(KeyboardInterrupt), signal_at(moment, Mock(side_effect=KeyboardInterrupt)):
            dispatcher.wake()
        portal.call(asyncio.sleep(0))
        core.poll.reset_mock()
        dispatcher.wake()
        portal.call(asyncio.sleep(0))
        assert core.poll.called
    portal.close()


def test_a_send_that_is_not_awaited_is_warned_about_with_its_line(fake: FakeCluster) -> None:
    fake.create("orders", 1)

    async def forget() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client, client.producer() as producer:
            with pytest.warns(RuntimeWarning, match=r"'Producer\.send' was never awaited") as caught:
                producer.send("orders", b"v")  # type: ignore[unused-coroutine] # what is tested
            assert caught[0].filename == __file__

    asyncio.run(forget())
    assert fake.values("orders") == []


def test_a_closed_producer_says_so(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client:
        producer = client.producer()
        producer.send("orders", b"v")
        producer.close()
        with pytest.raises(quorumlog.Closed, match=r"client\.producer"):
            producer.send("orders", b"v")


def test_records_go_over_a_link_that_is_too_slow_for_all_of_them_at_once(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.aio.producing.dispatch.REQUEST_SECONDS", 0.25)
    (partition,) = fake.create("orders", 1)
    fake.request_bytes_max = 600_000
    values = [bytes([number]) * 250_000 for number in range(5)]
    with quorumlog.connect(fake.bootstrap) as client, client.producer(delivery_timeout=20) as producer:
        producer.send_many("orders", values)
    assert partition.values() == values


def test_records_for_many_partitions_arrive_in_order_with_pauses_between_passes(fake: FakeCluster) -> None:
    fake.create("orders", 200)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        sent = [producer.send("orders", b"v", partition=number % 200) for number in range(2000)]
        assert [future.result(30).offset for future in sent] == [number // 200 for number in range(2000)]
