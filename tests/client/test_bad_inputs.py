"""What cannot travel is refused at the door; what slips through, or breaks behind it, hurts nobody else and is told."""

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

import quorumlog
from quorumlog.aio.producing.produce_stream import ProduceStream, Request
from quorumlog.aio.rpc.channels import Connection, Pool
from quorumlog.core.producer.batch import Headers
from quorumlog.core.producer.core import ProducerCore, ProducerSettings
from quorumlog.core.producer.partition_sender import Attempt
from quorumlog.errors import QuorumlogError, TimedOut
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset
from quorumlog.util.clock import monotonic
from quorumlog.waiting import Wait
from tests.client.reading import fill
from tests.harness.fake_cluster import FakeCluster

HALF_A_PAIR = "caf\udce9"  # what os.fsdecode makes of a name that is no UTF-8


def test_a_header_name_that_cannot_be_encoded_is_refused_at_once(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send("orders", b"v", headers={"café": b"1"}).result(10)
        with pytest.raises(quorumlog.InvalidRequest, match=r"header name 'caf\\udce9' is not valid Unicode"):
            producer.send("orders", b"v", headers={HALF_A_PAIR: b"1"})


def test_a_topic_name_that_cannot_be_encoded_is_refused_in_a_plan(fake: FakeCluster) -> None:
    with (
        quorumlog.connect(fake.bootstrap) as client,
        pytest.raises(quorumlog.InvalidRequest, match=r"topic='caf\\udce9' is not valid Unicode"),
    ):
        client.cluster.reassign({quorumlog.TopicPartition(HALF_A_PAIR, 0): [1]})


NO_OFFSETS = [(2**63, "at most 9223372036854775807"), (-1, "at least 0"), (10.0, "of type float"), ("7", "of type str")]


@pytest.mark.parametrize(("offset", "fix"), NO_OFFSETS)
def test_an_offset_that_is_none_is_refused_wherever_it_is_given(fake: FakeCluster, offset: int, fix: str) -> None:
    fill(fake, "orders", 1, 5)
    with quorumlog.connect(fake.bootstrap) as client:
        for place in (offset, Offset(offset), Offset(0, offset)):
            with pytest.raises(quorumlog.InvalidRequest, match=rf"offset of orders\[0\]=.*{fix}"):
                client.consumer(partitions={"orders": {0: place}})
        with client.consumer("orders") as consumer:
            assert len(consumer.poll(timeout=10.0)) > 0
            with pytest.raises(quorumlog.InvalidRequest, match=f"offset=.*{fix}"):
                consumer.seek("orders", 0, offset)
            with pytest.raises(quorumlog.InvalidRequest, match=f"leader_epoch of offset=.*{fix}"):
                consumer.seek("orders", 0, 0, leader_epoch=offset)
            consumer.seek("orders", 0, 4)
            assert [record.offset for record in consumer.poll(timeout=10.0)] == [4]


def test_numbers_that_do_not_fit_the_wire_are_refused_with_the_fix(fake: FakeCluster) -> None:
    with quorumlog.connect(fake.bootstrap) as client:
        with pytest.raises(quorumlog.InvalidRequest, match=r"partition of orders=0\.5 is of type float"):
            client.consumer(partitions={"orders": [0.5]})  # type: ignore[list-item] # what is tested
        with pytest.raises(quorumlog.InvalidRequest, match=r"not a mapping.*\{\"orders\": \[0, 1\]\}"):
            client.consumer(partitions=["orders"])  # type: ignore[arg-type] # what is tested
        with pytest.raises(quorumlog.InvalidRequest, match="max_wait=inf is too long"):
            client.consumer("orders", max_wait=float("inf"))
        with pytest.raises(quorumlog.InvalidRequest, match=r"session_timeout=5000000 is too long.*49 days"):
            client.consumer("orders", group="g", session_timeout=5_000_000)
        with pytest.raises(quorumlog.InvalidRequest, match=r"prefetch_bytes=1000000\.0 is of type float"):
            client.consumer("orders", prefetch_bytes=1e6)  # type: ignore[arg-type] # what is tested
        with pytest.raises(quorumlog.InvalidRequest, match="stop=-1 is out of range"):
            client.consumer("orders", stop=-1)


def test_an_int_is_no_position_where_it_may_mean_an_offset_or_a_time(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    with quorumlog.connect(fake.bootstrap) as client:
        with pytest.raises(quorumlog.InvalidRequest, match=r"start=5 is not a time.*offsets as partitions={"):
            client.consumer("orders", start=5)
        with pytest.raises(quorumlog.InvalidRequest, match=r"at=5 is not a time.*a datetime or a float\)"):
            client.offsets("orders", at=5)
        with pytest.raises(quorumlog.InvalidRequest, match=r"to=5 is not a time.*offsets as to={0: 5}"):
            client.groups.reset("g", "orders", to=5)
        with client.consumer("orders", start=1005.0, stop=7) as consumer:
            assert [record.offset for record in consumer] == [5, 6]


MISTAKES: dict[str, tuple[Callable[[Any], object], str]] = {
    "topics as a list": (
        lambda client: client.consumer(["orders"]),
        r"topic=\['orders'\] is of type list.*each topic as its own",
    ),
    "no topic to read": (lambda client: client.consumer(None), "topic=None is of type NoneType"),
    "no topic to send to": (lambda client: client.producer().send(None, b"v"), "topic=None is of type NoneType"),
    "a topic in bytes": (lambda client: client.offsets(b"orders"), "topic=b'orders' is of type bytes"),
    "a number as a name": (lambda client: client.topics.create(5), "topic=5 is of type int"),
    "a number as a group": (lambda client: client.consumer("orders", group=5), "group=5 is of type int"),
    "one partition": (lambda client: client.consumer(partitions={"orders": 0}), r"no list.*write {'orders': \[0\]}"),
    "a port alone": (
        lambda client: quorumlog.connect(7070),  # type: ignore[arg-type] # what is tested
        r"bootstrap=7070 is of type int.*host:port",
    ),
    "a URL": (lambda client: quorumlog.connect("http://localhost:7070"), r"'http://localhost:7070'.*leave out http://"),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_likely_mistake_is_named_at_once_with_the_fix(fake: FakeCluster, mistake: str) -> None:
    make, said = MISTAKES[mistake]
    with quorumlog.connect(fake.bootstrap) as client, pytest.raises(quorumlog.InvalidRequest, match=said):
        make(client)


def append(core: ProducerCore, topic: str, headers: Headers = ()) -> quorumlog.SendFuture:
    """Put a record into the buffer past the door."""
    future = core.append(topic, topic.encode().ljust(16, b"0"), 0, b"v", None, headers, 1000, monotonic())
    assert future is not None
    return future


def test_a_batch_that_cannot_be_encoded_fails_alone(fake: FakeCluster) -> None:
    fake.create("bad", 1)
    fake.create("good", 1)
    with quorumlog.connect(fake.bootstrap) as client:
        producer = client.producer()
        for topic in ("bad", "good"):
            producer.send(topic, b"first", partition=0).result(10)
        core = producer._producer._core
        assert core is not None

        async def send() -> tuple[quorumlog.SendFuture, quorumlog.SendFuture, quorumlog.SendFuture]:
            bad = append(core, "bad", ((HALF_A_PAIR, b"1"),))
            good = append(core, "good")
            return bad, good, await producer._producer.send("bad", b"later", partition=0)

        bad, good, later = client._portal.call(send())  # in one turn of the loop, so that all travel together
        assert good.result(10).offset == 1
        error = bad.exception(10)
        assert isinstance(error, quorumlog.DeliveryFailed)
        assert error.outcome is quorumlog.Outcome.NOT_APPENDED
        assert isinstance(error.batches[0].error.__cause__, UnicodeEncodeError | ValueError)
        assert later.exception(10) is error, "it travelled in the batch that cannot"
        with pytest.raises(quorumlog.DeliveryFailed, match=r"encoding records for bad\[0\] ended with Unicode"):
            producer.close()


def test_what_was_given_up_before_the_stream_was_connected_is_not_sent(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    leader = fake.addresses[0]

    async def scenario() -> None:
        pool, connected = Pool("test"), asyncio.Event()
        core = ProducerCore(ProducerSettings(linger=0.0), 1, 0, random.Random(1))

        async def connect() -> Connection:
            await connected.wait()
            return await pool.get(leader, 10.0)

        def on_end(stream: ProduceStream, lost: list[Request], cause: QuorumlogError) -> None:
            assert lost == []

        unsendable: list[Attempt] = []
        stream = ProduceStream(
            leader,
            connect,
            compression=pb.NONE,
            request_timeout=10.0,
            on_result=lambda attempt, result, address: core.appended(attempt, result.base_offset),
            on_end=on_end,
            on_unsendable=lambda attempt, cause: unsendable.append(attempt),
            on_request_done=core.request_done,
            on_progress=lambda: None,
        )
        given_up = append(core, "orders")
        ((address, attempts),) = core.poll(monotonic(), lambda sender: leader)
        stream.send(attempts)
        core.abandon(TimedOut("too late"))
        assert given_up.done()
        await asyncio.sleep(0)
        innocent = append(core, "other")
        fake.create("other", 1)
        ((address, attempts),) = core.poll(monotonic(), lambda sender: leader)
        stream.send(attempts)
        connected.set()
        assert (await innocent).offset == 0
        assert (address, fake.values("orders"), unsendable) == (leader, [], [])
        await stream.close()
        await pool.close()

    asyncio.run(scenario())


def test_a_fetch_that_cannot_be_made_is_told_to_the_reader(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 5)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders") as consumer:
        assert len(consumer.poll(timeout=10.0)) > 0
        (cursor,) = consumer._consumer._core.cursors.values()

        async def seek_past_the_door() -> None:
            cursor.move(Offset(2**63))
            consumer._consumer._changed()

        client._portal.call(seek_past_the_door())
        with pytest.raises(quorumlog.Fatal, match=r"fetching from .* ended with ValueError") as caught:
            consumer.poll(timeout=10.0)
        assert isinstance(caught.value.__cause__, ValueError)
        consumer.seek("orders", 0, 4)
        assert [record.offset for record in consumer.poll(timeout=10.0)] == [4]


def broken(wait: Wait) -> None:
    raise ZeroDivisionError("in the callback")


def test_a_failed_leader_lookup_fails_the_send(fake: FakeCluster) -> None:
    (partition,) = fake.create("orders", 1)
    partition.leader = ""
    with quorumlog.connect(fake.bootstrap, on_waiting=broken) as client:
        producer = client.producer()
        future = producer.send("orders", b"v")
        with pytest.raises(quorumlog.DeliveryFailed, match="the leader lookup ended with ZeroDivisionError"):
            future.result(10)
        with pytest.raises(quorumlog.DeliveryFailed):
            producer.close()


def test_a_failed_leader_lookup_fails_the_poll(fake: FakeCluster) -> None:
    (partition,) = fake.create("orders", 1)
    partition.leader = ""
    with (
        quorumlog.connect(fake.bootstrap, on_waiting=broken) as client,
        client.consumer("orders") as consumer,
        pytest.raises(quorumlog.Fatal, match="the leader lookup ended with ZeroDivisionError"),
    ):
        consumer.poll(timeout=10.0)
