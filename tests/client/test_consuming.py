"""The consumer over a real gRPC connection: positions, stops, errors and groups."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

import quorumlog
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.consuming.subscription import Commit
from quorumlog.core.consumer.cursor import Cursor
from quorumlog.core.consumer.group_member import Member
from quorumlog.errors import Fatal, QuorumlogError
from quorumlog.proto.batch import RecordColumns, open_batch
from quorumlog.records import Offset, Record, TopicPartition
from quorumlog.waiting import Wait
from tests.client.reading import fill
from tests.client.signals import signal_at
from tests.harness.fake_cluster import FakeCluster, FakeNode
from tests.harness.waiting import until


def wait_at(consumer: quorumlog.Consumer, positions: list[int]) -> None:
    """Poll until the consumer has looked up these positions. No record may come."""

    def arrived() -> bool:
        assert consumer.poll(timeout=0.2) == []
        return list(consumer.positions().values()) == positions

    until(arrived)


def test_every_record_comes_once_and_in_order(fake: FakeCluster) -> None:
    fill(fake, "orders", 3, 900)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", stop="latest") as consumer:
        seen: dict[int, list[Record]] = {0: [], 1: [], 2: []}
        for record in consumer:
            seen[record.partition].append(record)
    for partition, records in seen.items():
        assert [record.offset for record in records] == list(range(300))
        assert [record.value for record in records] == [b"%d" % n for n in range(partition, 900, 3)]
        assert records[5].timestamp == 1000.0 + partition + 15


def test_batches_values_and_poll_read_the_same(fake: FakeCluster) -> None:
    fill(fake, "orders", 2, 500)
    expected = sorted(b"%d" % n for n in range(500))
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer("orders", stop="latest") as consumer:
            assert sorted(r.value or b"" for records in consumer.batches() for r in records) == expected
        with client.consumer("orders", stop="latest") as consumer:
            assert sorted(value or b"" for values in consumer.values() for value in values) == expected
        with client.consumer("orders", stop="latest") as consumer:
            polled = []
            while records := consumer.poll(max_records=7, timeout=10):
                assert len(records) <= 7
                polled += records
            assert sorted(r.value or b"" for r in polled) == expected


def test_ways_of_reading_can_be_mixed(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 100)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", stop="latest") as consumer:
        offsets = [next(consumer).offset, next(consumer).offset]
        offsets += [record.offset for record in consumer.poll(max_records=10, timeout=10)]
        offsets.append(next(consumer).offset)
        offsets += [record.offset for records in consumer.batches() for record in records]
    assert offsets == list(range(100))


def test_explicit_partitions_offsets_and_stops(fake: FakeCluster) -> None:
    fill(fake, "orders", 2, 100)
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer(partitions={"orders": {1: 10}}, stop=20) as consumer:
            assert [(r.partition, r.offset) for r in consumer] == [(1, offset) for offset in range(10, 20)]
        with client.consumer(partitions={"orders": [0]}, start=1050.0, stop="latest") as consumer:
            assert [r.offset for r in consumer] == list(range(25, 50))
        later = datetime.fromtimestamp(1090, UTC)
        with client.consumer("orders", start=later, stop="latest") as consumer:
            assert sorted(r.timestamp for r in consumer) == [1000.0 + n for n in range(90, 100)]
        assert client.offsets("orders") == {0: 50, 1: 50}
        assert client.offsets("orders", at="earliest") == {0: 0, 1: 0}
        assert client.offsets("orders", at=1010.0) == {0: 5, 1: 5}


@pytest.mark.parametrize("way", ["batches", "values", "poll"])
def test_nothing_is_handed_out_after_a_close(fake: FakeCluster, way: str) -> None:
    fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client:
        with client.producer() as producer:
            for _ in range(2):
                producer.send_many("orders", [b"v"] * 10)
                producer.flush()
        consumer = client.consumer("orders")
        read: Callable[[], object] = partial(next, getattr(consumer, way)()) if way != "poll" else consumer.poll
        assert read()
        consumer.close()
        with pytest.raises(quorumlog.Closed):
            read()


def test_nothing_yet_is_an_empty_list(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", start="latest") as consumer:
        assert consumer.poll(timeout=0.2) == []


def test_a_record_sent_later_is_delivered(fake: FakeCluster) -> None:
    fake.create("orders", 2)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", start="latest") as consumer:
        wait_at(consumer, [0, 0])
        with client.producer() as producer:
            producer.send("orders", b"late")
        assert [record.value for record in consumer.poll(timeout=10)] == [b"late"]


def test_seek_goes_back(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders") as consumer:
        assert [next(consumer).offset for _ in range(5)] == [0, 1, 2, 3, 4]
        consumer.seek("orders", 0, 1)
        assert next(consumer).offset == 1
        with pytest.raises(quorumlog.UnknownPartition, match="not assigned"):
            consumer.seek("orders", 9, 0)


@pytest.mark.parametrize("way", ["batches", "values"])
def test_a_seek_by_another_thread_while_a_batch_is_opened_skips_nothing(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client:
        with client.producer() as producer:
            for _ in range(3):
                producer.send_many("orders", [b"v"] * 500)
                producer.flush()
        consumer = client.consumer("orders", stop="latest")
        lists = getattr(consumer, way)()
        assert len(next(lists)) == 500
        others = [threading.Thread(target=consumer.seek, args=("orders", 0, 3))]

        def open_slowly(*args: Any) -> RecordColumns:
            while others:
                other = others.pop()
                other.start()
                other.join()
            return open_batch(*args)

        monkeypatch.setattr("quorumlog.core.consumer.chunk.open_batch", open_slowly)
        assert [len(part) for part in lists] == [500, 500, 497], "from 3 on"


def test_an_offset_out_of_range_raises_unless_told_otherwise(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    with quorumlog.connect(fake.bootstrap) as client:
        with (
            client.consumer(partitions={"orders": {0: 99}}) as consumer,
            pytest.raises(quorumlog.OffsetOutOfRange, match=r"orders\[0\].*99") as caught,
        ):
            next(consumer)
        assert (caught.value.log_start_offset, caught.value.log_end_offset) == (0, 10)
        with client.consumer(partitions={"orders": {0: 99}}, reset="earliest") as consumer:
            assert next(consumer).offset == 0


def test_a_log_that_has_diverged_raises_unless_told_otherwise(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    of_another_log = {"orders": {0: Offset(5, leader_epoch=9)}}
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer(partitions=of_another_log) as consumer, pytest.raises(quorumlog.Diverged) as caught:
            next(consumer)
        assert caught.value.end_offset == 1
        with client.consumer(partitions=of_another_log, on_diverged="reset") as consumer:
            assert next(consumer).offset == 1


def test_a_wrong_checksum_is_found_and_named(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    batch = fake.topics["orders"][0].batches[0]
    whole = batch.payload
    batch.payload = whole[:-1] + bytes([whole[-1] ^ 1])
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders") as consumer:
        with pytest.raises(quorumlog.BatchCorrupt, match=r"orders\[0\]: the batch at offset 0"):
            next(consumer)
        batch.payload = whole
        assert next(consumer).offset == 0, "fetched again"


def test_records_come_over_a_link_that_is_too_slow_for_the_first_answer(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(fake, "orders", 1, 1)
    fake.fetch_seconds = 0.2
    for module in "fetcher", "fetch_requests":
        monkeypatch.setattr(f"quorumlog.core.consumer.{module}.ANSWER_SECONDS", 0.05)
    told = []
    with (
        quorumlog.connect(fake.bootstrap, on_waiting=lambda wait: told.append(wait.cause.message)) as client,
        client.consumer("orders", max_wait=0) as consumer,
    ):
        assert [record.offset for record in consumer.poll(max_records=1, timeout=20)] == [0]
    assert f"{fake.addresses[0]} did not answer in time" in told


def test_a_new_leader_is_followed(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders") as consumer:
        assert next(consumer).offset == 0
        partition = fake.topics["orders"][0]
        partition.leader, partition.leader_id, partition.leader_epoch = fake.addresses[1], 2, 2
        fake.wake()
        with client.producer() as producer:
            producer.send("orders", b"new")
        assert [next(consumer).offset for _ in range(10)] == list(range(1, 11))


# -- groups


def test_a_leader_that_died_before_the_first_question_is_found_again(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 1)
    (partition,) = fake.topics["orders"]
    alive, partition.leader = partition.leader, "127.0.0.1:1"
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders") as consumer:
        assert consumer.poll(timeout=0.3) == [], "nobody answers where it is thought to be"
        partition.leader, partition.leader_epoch = alive, partition.leader_epoch + 1
        assert [record.value for record in consumer.poll(timeout=10.0)] == [b"0"]


def test_offsets_are_asked_of_the_leader_that_took_over(fake: FakeCluster) -> None:
    (partition,) = fake.create("orders", 1)
    alive, partition.leader = partition.leader, "127.0.0.1:1"
    with quorumlog.connect(fake.bootstrap) as client:
        with pytest.raises(QuorumlogError):
            client.offsets("orders", timeout=0.2)
        partition.leader, partition.leader_epoch = alive, partition.leader_epoch + 1
        assert client.offsets("orders", timeout=10.0) == {0: 0}


@pytest.mark.parametrize(
    ("ask", "answer"),
    [
        (lambda client: client.offsets("orders"), {0: 8}),
        (lambda client: client.groups.describe("billing").lag, 8),
        (lambda client: client.groups.reset("billing", "orders", to="latest"), {0: 8}),
        (lambda client: len(list(client.consumer("orders", stop="latest"))), 8),
        (lambda client: client.producer().send("orders", b"v").result(10).offset, 8),
    ],
    ids=["offsets", "lag", "reset", "consumer", "producer"],
)
def test_a_topic_that_somebody_else_made_again_is_not_taken_for_the_one_before(
    fake: FakeCluster, ask: Callable[[quorumlog.Client], object], answer: object
) -> None:
    fake.create("orders", 2)
    with quorumlog.connect(fake.bootstrap) as client:
        assert client.offsets("orders") == {0: 0, 1: 0}
        fake.create("orders", 1, b"again")
        with quorumlog.connect(fake.bootstrap) as other, other.producer() as producer:
            producer.send_many("orders", [b"v"] * 8).result(10)
            other.groups.reset("billing", "orders", to="earliest")
        assert ask(client) == answer


def test_a_group_goes_on_where_it_stopped(fake: FakeCluster) -> None:
    fill(fake, "orders", 2, 100)
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer("orders", group="billing") as consumer:
            first = {(r.partition, r.offset) for r in (next(consumer) for _ in range(40))}
        with client.consumer("orders", group="billing", stop="latest") as consumer:
            second = {(r.partition, r.offset) for r in consumer}
        # The last record handed out was never done, so it comes again; nothing else does, and nothing is skipped.
        assert len(first & second) == 1
        assert len(first | second) == 100
        assert client.groups.describe("billing").lag <= 1


def test_a_member_that_has_reached_its_stop_leaves_its_partitions_to_the_next(fake: FakeCluster) -> None:
    fake.create("orders", 2)

    async def job() -> list[int]:
        return [record.offset async for record in asynchronous.consumer("orders", group="job", stop="latest")]

    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        asynchronous = client._client
        for turn in range(4):
            for partition in (0, 1):
                producer.send("orders", b"v", partition=partition).result(10)
            if turn % 2:
                read = client._portal.call(job())
            else:
                read = [record.offset for record in client.consumer("orders", group="job", stop="latest")]
            assert read == [turn, turn]


def test_a_member_that_has_reached_its_stop_may_make_sure_of_its_commits(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    with quorumlog.connect(fake.bootstrap) as client:
        consumer = client.consumer("orders", group="job", stop="latest")
        assert len(list(consumer)) == 10
        consumer.commit()
        assert fake.groups["job"].committed["orders", 0][0] == 10
        assert (list(consumer), consumer.poll()) == ([], [])
        with pytest.raises(quorumlog.Closed):
            consumer.seek("orders", 0, 0)


def test_a_member_that_commits_by_hand_can_do_so_at_its_stop(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    with (
        quorumlog.connect(fake.bootstrap) as client,
        client.consumer("orders", group="job", stop="latest", commit="manual") as consumer,
    ):
        assert len(list(consumer)) == 10
        assert fake.groups["job"].committed == {}
        consumer.commit()
        assert fake.groups["job"].committed["orders", 0][0] == 10


def test_only_what_is_done_is_committed(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 100)
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer("orders", group="billing") as consumer:
            for _ in range(10):
                next(consumer)
        assert fake.groups["billing"].committed == {("orders", 0): (9, 1)}


@pytest.mark.parametrize("commit", ["after", "manual"])
def test_the_end_that_a_group_begins_at_is_committed_before_any_record(fake: FakeCluster, commit: Commit) -> None:
    fill(fake, "orders", 1, 5)
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer("orders", group="g", start="latest", commit=commit) as consumer:
            wait_at(consumer, [5])
        with client.producer() as producer:
            producer.send("orders", b"in between")
        with client.consumer("orders", group="g", start="latest", commit=commit) as consumer:
            assert [record.value for record in consumer.poll(timeout=10.0)] == [b"in between"]


@pytest.mark.parametrize("start", ["earliest", "latest"])
def test_a_close_commits_the_end_that_a_group_has_read_up_to(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, start: Any
) -> None:
    fill(fake, "orders", 1, 5)
    monkeypatch.setattr("quorumlog.aio.consuming.membership.COMMIT_SECONDS", 3600.0)  # not in the background
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer("orders", group="g", start=start, stop="latest") as consumer:
            assert len(list(consumer)) == (5 if start == "earliest" else 0)
        assert fake.groups["g"].committed["orders", 0][0] == 5


@pytest.mark.parametrize("commit", ["after", "manual"])
def test_the_end_that_a_group_was_reset_to_is_committed_before_any_record(fake: FakeCluster, commit: Commit) -> None:
    fill(fake, "orders", 1, 5)
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer("orders", group="g") as consumer:
            next(consumer), next(consumer)
        fake.topics["orders"][0].log_start_offset = 3  # retention
        with client.consumer("orders", group="g", reset="latest", commit=commit) as consumer:
            until(lambda: consumer.poll(timeout=0.05) == [] and set(consumer.positions().values()) == {5})
        with client.producer() as producer:
            producer.send("orders", b"in between")
        with client.consumer("orders", group="g", reset="latest", commit=commit) as consumer:
            assert [record.value for record in consumer.poll(timeout=10.0)] == [b"in between"]


def test_a_lost_partition_is_dropped_though_its_callback_waits_for_its_turn(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 5)
    fill(fake, "other", 1, 0)

    async def scenario() -> None:
        go_on = asyncio.Event()

        async def on_lost(partitions: set[TopicPartition]) -> None:
            await go_on.wait()

        async with (
            quorumlog.aio.connect(fake.bootstrap) as client,
            client.consumer("orders", "other", group="g", on_lost=on_lost) as consumer,
        ):
            assert await consumer.poll(timeout=10.0)
            fake.recreate("other", "g")
            fake.recreate("orders", "g")
            async with asyncio.timeout(10):
                while consumer.assignment():  # noqa: ASYNC110 - nothing else tells that it is gone
                    await asyncio.sleep(0.001)
            await consumer.commit()
            assert fake.groups["g"].commits == []
            go_on.set()

    asyncio.run(scenario())


def test_a_group_reads_on_when_its_topic_was_made_again(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 1)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", group="g") as consumer:
        assert next(consumer).value == b"0"
        fake.recreate("orders", "g")
        with quorumlog.connect(fake.bootstrap) as other, other.producer() as producer:
            producer.send("orders", b"again")
        assert next(consumer).value == b"again"


def test_a_group_reads_on_when_another_one_of_its_topics_was_deleted(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 1)
    fake.create("clicks", 1)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", "clicks", group="g") as consumer:
        assert next(consumer).value == b"0"
        with quorumlog.connect(fake.bootstrap) as other:
            other.topics.delete("clicks")
        asked = fake.questions
        fake.wake()
        until(lambda: fake.questions > asked + 1)  # it was denied, has asked for the name in vain, and asks again
        assert consumer.poll(timeout=0) == []
        with client.producer() as producer:
            producer.send("orders", b"later")
        assert next(consumer).value == b"later"


def test_manual_commits_only_what_it_is_told(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 100)
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer("orders", group="billing", commit="manual") as consumer:
            for _ in range(10):
                next(consumer)
            consumer.commit(timeout=10)
            for _ in range(10):
                next(consumer)
        assert fake.groups["billing"].committed == {("orders", 0): (10, 1)}


def test_a_commit_in_a_callback_leaves_out_the_record_in_hand(fake: FakeCluster) -> None:
    fill(fake, "orders", 2, 20)
    committed = threading.Event()
    with quorumlog.connect(fake.bootstrap) as client:

        def on_revoke(partitions: set[TopicPartition]) -> None:
            first.commit(timeout=10)
            committed.set()

        with client.consumer("orders", group="billing", commit="manual", on_revoke=on_revoke) as first:
            in_hand = next(record for record in first if record.partition == 0)  # the partition that stays
            with client.consumer("orders", group="billing") as second:
                second.open()
                assert committed.wait(20)
            assert fake.groups["billing"].committed.get(("orders", 0), (0, None))[0] <= in_hand.offset


def test_a_close_tells_what_it_gives_back_while_that_can_be_committed(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    with quorumlog.connect(fake.bootstrap) as client:

        def on_revoke(partitions: set[TopicPartition]) -> None:
            assert partitions == {TopicPartition("orders", 0)}
            consumer.commit(timeout=10)

        with client.consumer("orders", group="g", commit="manual", on_revoke=on_revoke) as consumer:
            assert [next(consumer).offset for _ in range(5)] == [0, 1, 2, 3, 4]
        assert fake.groups["g"].committed == {("orders", 0): (4, 1)}
        with pytest.raises(quorumlog.Closed):
            consumer.commit()


def test_a_close_whose_callback_raises_leaves_the_group_and_says_so(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)

    def broken(partitions: set[TopicPartition]) -> None:
        raise TimeoutError("in the callback")

    with quorumlog.connect(fake.bootstrap) as client:
        consumer = client.consumer("orders", group="g", on_revoke=broken)
        assert [next(consumer).offset for _ in range(5)] == [0, 1, 2, 3, 4]
        with pytest.raises(quorumlog.Fatal, match="TimeoutError: in the callback"):
            consumer.close()
        assert fake.groups["g"].committed == {("orders", 0): (4, 1)}
        until(lambda: not fake.groups["g"].members)


def test_what_ends_a_with_block_is_not_replaced_by_what_fails_on_the_way_out(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    broken = Mock(side_effect=OSError("in the callback"))

    def consume() -> None:
        with quorumlog.connect(fake.bootstrap) as client:
            next(client.consumer("orders", group="audit", on_revoke=broken))
            with client.consumer("orders", group="billing", on_revoke=broken) as consumer:
                next(consumer)
                raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) as left:
        consume()
    why = "a callback of the consumer raised OSError: in the callback (see __cause__ for the traceback)"
    assert left.value.__notes__ == [f"while leaving the consumer: {why}", f"while leaving the client: {why}"]


def test_a_worker_that_a_callback_has_started_commits_the_record_in_hand(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 3)

    async def scenario() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client, asyncio.TaskGroup() as workers:
            committed = asyncio.Event()

            async def work() -> None:
                while (await anext(consumer)).offset < 2:
                    pass
                await consumer.commit()
                committed.set()

            def on_assign(partitions: set[TopicPartition]) -> None:
                workers.create_task(work())

            async with client.consumer("orders", group="g", commit="manual", on_assign=on_assign) as consumer:
                await consumer.open()
                async with asyncio.timeout(20):
                    await committed.wait()
        assert fake.groups["g"].committed == {("orders", 0): (3, 1)}

    asyncio.run(scenario())


def test_partitions_move_when_a_member_joins_and_leaves(fake: FakeCluster) -> None:
    fake.create("orders", 4)
    told: list[tuple[str, int]] = []
    with quorumlog.connect(fake.bootstrap) as client:
        first = client.consumer(
            "orders",
            group="billing",
            on_assign=lambda tps: told.append(("assign", len(tps))),
            on_revoke=lambda tps: told.append(("revoke", len(tps))),
        )
        until(lambda: first.poll(timeout=0.05) == [] and len(first.assignment()) == 4)
        second = client.consumer("orders", group="billing")
        until(
            lambda: (
                first.poll(timeout=0.05) + second.poll(timeout=0.05) == []
                and (len(first.assignment()), len(second.assignment())) == (2, 2)
            )
        )
        assert first.assignment() | second.assignment() == {TopicPartition("orders", n) for n in range(4)}
        second.close()
        until(lambda: first.poll(timeout=0.05) == [] and len(first.assignment()) == 4)
        until(lambda: len(told) >= 3)  # the callback follows the assignment, in another thread
        assert told == [("assign", 4), ("revoke", 2), ("assign", 2)]
        first.close()


@pytest.mark.parametrize("ask", [quorumlog.Consumer.positions, quorumlog.Consumer.lag])
def test_a_partition_may_go_away_while_another_thread_asks_how_far_it_is(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, ask: Callable[[quorumlog.Consumer], dict[Any, int]]
) -> None:
    fill(fake, "orders", 3, 3)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", stop="latest") as consumer:
        assert len(list(consumer)) == 3
        core = consumer._consumer._core

        def next_offset(cursor: Cursor) -> int:
            core.remove(TopicPartition("orders", 2))
            return cursor.reading.next_offset()

        monkeypatch.setattr(Cursor, "next_offset", next_offset)
        assert ask(consumer).keys() >= consumer.assignment()


def test_a_partition_is_given_back_only_when_the_handler_is_done(fake: FakeCluster) -> None:
    fill(fake, "orders", 2, 20)
    with quorumlog.connect(fake.bootstrap) as client:
        first = client.consumer("orders", group="billing")
        in_hand = next(first)  # the handler works on this one
        second = client.consumer("orders", group="billing")
        second.open()
        revoked = threading.Event()

        def watch() -> None:
            until(lambda: len(first.assignment()) == 1)
            revoked.set()

        watcher = threading.Thread(target=watch)
        watcher.start()
        assert revoked.wait(20)
        watcher.join()
        kept = {tp.partition for tp in first.assignment()}
        group = fake.groups["billing"]
        if in_hand.partition not in kept:
            assert ("orders", in_hand.partition) in group.releasing
        rest = [next(first) for _ in range(9)]
        handed = [in_hand, *rest]
        second_seen = [next(second) for _ in range(9)]
        positions = {(r.partition, r.offset) for r in second_seen}
        assert not positions & {(r.partition, r.offset) for r in handed}, "nothing is handed out to both"
        first.close()
        second.close()


def test_pings_are_answered_while_the_handler_works(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 5)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", group="billing") as consumer:
        next(consumer)  # and never asks again
        fake.ping("billing")
        until(lambda: fake.pongs == 1)


def test_a_lost_session_is_resumed_with_the_same_member(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", group="billing") as consumer:
        assert next(consumer).offset == 0
        group = fake.groups["billing"]
        members = set(group.members)

        def drop() -> None:
            for queue in group.members.values():
                queue.put_nowait(quorumlog.proto.client_pb2.GroupResponse())

        fake.loop.call_soon_threadsafe(drop)
        until(lambda: group.joins == 2)
        assert [next(consumer).offset for _ in range(9)] == list(range(1, 10)), "what was fetched is still good"
        until(lambda: set(group.members) == members)


def test_groups_are_listed_described_and_reset(fake: FakeCluster) -> None:
    fill(fake, "orders", 2, 100)
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer("orders", group="billing", stop="latest") as consumer:
            next(consumer)
            with pytest.raises(quorumlog.GroupNotEmpty, match="'billing' has members"):
                client.groups.reset("billing", "orders", to="earliest")
            assert sum(1 for _ in consumer) == 99
        assert [group.group for group in client.groups.list()] == ["billing"]
        until(lambda: not fake.groups["billing"].members)
        assert client.groups.reset("billing", "orders", to="earliest") == {0: 0, 1: 0}
        assert client.groups.describe("billing").lag == 100
        assert client.groups.reset("billing", "orders", to=1010.0) == {0: 5, 1: 5}
        assert client.groups.reset("billing", "orders", to={0: 50}) == {0: 50}
        assert client.groups.describe("billing").lag == 45
        with pytest.raises(quorumlog.UnknownGroup, match="'nobody'"):
            client.groups.describe("nobody")


@pytest.mark.parametrize("offset", [3, 5, 9])
def test_the_lag_in_a_recovered_log_counts_from_where_the_logs_part(fake: FakeCluster, offset: int) -> None:
    fill(fake, "orders", 1, 5)
    lost_epoch = fake.topics["orders"][0].leader_epoch + 1
    with quorumlog.connect(fake.bootstrap) as client:
        client.groups.reset("billing", "orders", to="latest")
        fake.groups["billing"].committed["orders", 0] = offset, lost_epoch
        (progress,) = client.groups.describe("billing").offsets
    assert (progress.offset, progress.high_watermark, progress.lag) == (offset, 5, 4)


def test_an_end_is_committed_with_the_epoch_of_the_leader_that_told_it(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 5)
    epoch = fake.topics["orders"][0].leader_epoch
    with quorumlog.connect(fake.bootstrap) as client:
        with client.consumer("orders", group="began", start="latest", stop="latest") as consumer:
            assert list(consumer) == []
        client.groups.reset("reset", "orders", to="latest")
        client.groups.reset("set", "orders", to={0: 5})
        client.groups.reset("beyond", "orders", to={0: 6})
    committed = {name: group.committed["orders", 0] for name, group in fake.groups.items()}
    assert committed == {"began": (5, epoch), "reset": (5, epoch), "set": (5, epoch), "beyond": (6, None)}


def test_a_topic_that_is_made_again_during_a_reset_is_not_given_the_offsets_of_the_one_before(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(fake, "orders", 1, 10)
    find = FakeNode.find

    def find_and_make_again(node: FakeNode, wanted: Any) -> Any:
        found = find(node, wanted)
        fake.create("orders", 1, b"again")
        return found

    monkeypatch.setattr(FakeNode, "find", find_and_make_again)
    with quorumlog.connect(fake.bootstrap) as client, pytest.raises(quorumlog.UnknownTopic):
        client.groups.reset("billing", "orders", to="latest")
    assert not fake.groups["billing"].committed


def test_a_list_of_groups_waits_for_a_coordinator_that_does_not_answer(fake: FakeCluster) -> None:
    def give_up(wait: Wait) -> None:
        raise wait.cause

    with quorumlog.connect(fake.bootstrap, on_waiting=give_up) as client:
        assert client.groups.list() == []
        fake.run(fake._servers[1].stop(None))
        with pytest.raises(quorumlog.NoLeader, match=f"some groups have no coordinator.*{fake.addresses[1]}"):
            client.groups.list()


def test_a_callback_that_raises_is_told_to_the_user(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 10)

    def broken(partitions: set[TopicPartition]) -> None:
        raise ZeroDivisionError("in the callback")

    with (
        quorumlog.connect(fake.bootstrap) as client,
        client.consumer("orders", group="billing", on_assign=broken) as consumer,
        pytest.raises(quorumlog.Fatal, match="ZeroDivisionError: in the callback"),
    ):
        until(lambda: consumer.poll(timeout=0.2) is None)


def test_a_membership_that_breaks_is_told_to_the_user(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(fake, "orders", 1, 1)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", group="g") as consumer:
        assert consumer.poll(timeout=10.0)

        def received(*_: object) -> None:
            raise RuntimeError("a bug")

        monkeypatch.setattr(Member, "received", received)
        fake.ping("g")
        with pytest.raises(Fatal, match="the membership in group g ended with RuntimeError: a bug"):
            next(consumer)


def test_asyncio_reads_the_same(fake: FakeCluster) -> None:
    fill(fake, "orders", 2, 200)

    async def read() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            async with client.consumer("orders", stop="latest") as consumer:
                assert len({(r.partition, r.offset) async for r in consumer}) == 200
            async with client.consumer("orders", stop="latest", group="g") as consumer:
                assert sum([len(values) async for values in consumer.values()]) == 200
            async with client.consumer("orders", stop="latest") as consumer:
                assert sum([len(records) async for records in consumer.batches()]) == 200
                assert await consumer.poll(timeout=0) == []

    asyncio.run(read())


def test_a_program_that_polls_without_waiting_gets_its_records(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 1)

    async def poll() -> None:
        async with quorumlog.aio.connect(fake.bootstrap) as client, client.consumer("orders") as consumer:
            await consumer.open()
            deadline = time.monotonic() + 20
            while not await consumer.poll(timeout=0):
                assert time.monotonic() < deadline

    asyncio.run(poll())


def test_a_wait_cancelled_in_the_turn_of_the_news_leaves_the_records_to_the_next(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 0)

    async def scenario() -> None:
        async with (
            quorumlog.aio.connect(fake.bootstrap) as client,
            client.consumer("orders", max_wait=0.2) as consumer,
            client.producer() as producer,
        ):
            assert await consumer.poll(timeout=0.5) == []
            assert consumer._fetcher is not None
            waiting = asyncio.create_task(consumer.poll(timeout=30.0))
            news, buffered = consumer._fetcher.news.set, consumer._core.cursors.values()

            def set_and_cancel() -> None:
                news()
                if any(cursor.buffered for cursor in buffered):
                    waiting.cancel()

            consumer._fetcher.news.set = set_and_cancel  # type: ignore[method-assign]
            await (await producer.send("orders", b"first"))
            with pytest.raises(asyncio.CancelledError):
                await waiting
            assert [record.value for record in await consumer.poll(timeout=10.0)] == [b"first"]

    asyncio.run(scenario())


def test_records_whose_wait_was_interrupted_are_handed_out_by_the_next(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 100)

    async def read() -> None:
        async with (
            quorumlog.aio.connect(fake.bootstrap) as client,
            client.consumer("orders", stop="latest") as consumer,
        ):
            for _ in range(3):
                # What a Ctrl-C leaves behind that strikes between the arrival and the iteration.
                assert await consumer.next_records(Deadline(10.0))
            assert [record.offset async for record in consumer] == list(range(100))

    asyncio.run(read())


def test_records_that_had_come_when_the_reading_was_interrupted_are_not_skipped(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(fake, "orders", 1, 100)

    async def read() -> None:
        async with (
            quorumlog.aio.connect(fake.bootstrap) as client,
            client.consumer("orders", stop="latest") as consumer,
        ):
            await consumer.open()
            fetcher = consumer._fetcher
            assert fetcher is not None
            while not any(cursor.buffered for cursor in consumer._core.cursors.values()):
                fetcher.news.clear()
                await fetcher.news.wait()
            with monkeypatch.context() as interrupted:
                interrupted.setattr(fetcher, "wake", Mock(side_effect=MemoryError))
                with pytest.raises(MemoryError):
                    await consumer.poll()
            assert [record.offset for record in await consumer.poll(max_records=1, timeout=10.0)] == [0]

    asyncio.run(read())


def test_a_record_whose_handing_out_was_interrupted_is_handed_out_by_the_next(fake: FakeCluster) -> None:
    fill(fake, "orders", 1, 100)
    with quorumlog.connect(fake.bootstrap) as client, client.consumer("orders", stop="latest") as consumer:
        records = []
        for moment in range(8):
            records.append(consumer.__next__())
            with contextlib.suppress(KeyboardInterrupt), signal_at(moment, Mock(side_effect=KeyboardInterrupt)):
                records.append(consumer.__next__())
        assert [record.offset for record in (*records, *consumer)] == list(range(100))


def test_contradictions_are_refused_with_the_fix(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    with quorumlog.connect(fake.bootstrap) as client:
        with pytest.raises(quorumlog.InvalidRequest, match="nothing to consume"):
            client.consumer()
        with pytest.raises(quorumlog.InvalidRequest, match="start='begin'"):
            client.consumer("orders", start="begin")  # type: ignore[arg-type] # what is tested
        with pytest.raises(quorumlog.InvalidRequest, match="without a group"):
            client.consumer("orders", group="g", partitions={"orders": [0]})
        with pytest.raises(quorumlog.InvalidRequest, match="group name"):
            client.consumer("orders", group="no spaces")
        with client.consumer("orders") as consumer, pytest.raises(quorumlog.InvalidRequest, match="nothing to commit"):
            consumer.commit()


@pytest.mark.parametrize("who", ["producer", "consumer"])
def test_whoever_has_followed_a_partition_to_a_new_node_goes_on_without_the_old_ones(
    fake: FakeCluster, who: str
) -> None:
    (partition,) = fake.create("orders", 1)
    old, new = fake.addresses
    fake.outsider = new
    with (
        quorumlog.connect(old) as client,
        quorumlog.connect(fake.bootstrap) as other,
        client.producer(delivery_timeout=20) as producer,
        client.consumer("orders") as consumer,
    ):

        def works() -> None:
            if who == "producer":
                producer.send("orders", b"v").result(30)
            else:
                with other.producer() as writer:
                    writer.send("orders", b"v")
                assert consumer.poll(timeout=20)

        works()
        fake.outsider = ""
        partition.leader, partition.leader_id, partition.leader_epoch = new, 2, 2
        works()
        until(lambda: new in client._client._cluster.cache.addresses())
        fake.outsider = old
        fake.restart()
        works()


@pytest.mark.parametrize("group", [None, "billing"])
def test_polls_too_short_to_look_up_the_topic_return_nothing_and_lose_nothing(
    fake: FakeCluster, group: str | None
) -> None:
    fake.create("orders", 1)
    fake.hold_topics = asyncio.Event()
    with (
        quorumlog.connect(fake.bootstrap) as client,
        client.producer() as producer,
        client.consumer("orders", group=group) as consumer,
    ):
        assert [consumer.poll(timeout=0.01) for _ in range(5)] == [[]] * 5
        with pytest.raises(quorumlog.TimedOut, match=r"not looked up within 0\.01 s"):
            consumer.open(timeout=0.01)
        fake.loop.call_soon_threadsafe(fake.hold_topics.set)
        producer.send("orders", b"v")
        assert next(consumer).value == b"v"


def test_a_send_too_short_to_look_up_the_topic_does_not_blame_the_buffer(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.hold_topics = asyncio.Event()
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        with pytest.raises(quorumlog.TimedOut, match=r"topic orders was not looked up within 0\.2 s"):
            producer.send("orders", b"v", timeout=0.2)
        fake.loop.call_soon_threadsafe(fake.hold_topics.set)
        assert producer.send("orders", b"v", timeout=10).result(10).offset == 0


def test_an_unknown_topic_is_raised_by_a_poll(fake: FakeCluster) -> None:
    with (
        quorumlog.connect(fake.bootstrap) as client,
        client.consumer("nowhere") as consumer,
        pytest.raises(quorumlog.UnknownTopic, match="nowhere"),
    ):
        consumer.poll(timeout=10)
