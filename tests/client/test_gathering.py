"""A consumer gathers records into lists, limited by size and by time, and commits only lists that were handled."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorumlog
from quorumlog.aio.consuming import membership
from quorumlog.core.consumer import turns
from tests.client.send_target import SendTarget
from tests.harness.waiting import until

ALL_PLACES = [(partition, offset) for partition in range(3) for offset in range(4)]
"""The partition and offset of each record in the topic "in"."""


@pytest.fixture
def target(monkeypatch):
    monkeypatch.setattr(membership, "COMMIT_SECONDS", 0.01)
    with SendTarget() as running:
        running.create("in", 3)
        for partition in range(3):
            running.producer.send_many("in", list("0123"), partition=partition).result()
        yield running


@pytest.fixture(params=["blocking", "asyncio"])
def run(request, target):
    """Calls `run` of one consumer with each handler, and returns the classes of the errors."""

    def blocking(handlers, limits, options):
        with target.client.consumer("in", **options) as consumer:
            for handler in handlers:
                try:
                    consumer.run(handler, **limits)
                except (quorumlog.QuorumlogError, ConnectionError) as error:
                    yield type(error)

    async def with_asyncio(handlers, limits, options):
        async with quorumlog.aio.connect(target.bootstrap) as client, client.consumer("in", **options) as consumer:
            ends = [await asyncio.gather(consumer.run(one, **limits), return_exceptions=True) for one in handlers]
        return [type(error) for (error,) in ends if error]

    def run(*handlers, **limits):
        arguments = handlers, limits, {"group": "g", "stop": "latest"}
        return list(blocking(*arguments)) if request.param == "blocking" else asyncio.run(with_asyncio(*arguments))

    return run


def places(*lists):
    """The partition and offset of each record in these lists."""
    return [(record.partition, record.offset) for records in lists for record in records]


def committed(target):
    """How many records the group has committed, over all partitions."""
    return sum(offset for offset, _ in target.groups["g"].committed.values())


def test_lists_are_full_across_partitions_until_the_stop(target, run):
    lists = []
    assert run(lists.append, batch_size=5, batch_wait="1h") == []
    assert list(map(len, lists)) == [5, 5, 2]
    assert sorted(places(*lists), key=lambda place: place[0]) == ALL_PLACES
    assert committed(target) == 12


@pytest.mark.parametrize("error", [ConnectionError, quorumlog.DeliveryFailed])
def test_a_failed_list_is_not_committed_and_comes_again(target, run, error):
    good = []
    again = []

    def handle(records):
        """Accepts the first list. Later ones fail, by an exception or by a send that the cluster refuses."""
        if not good:
            good.append(records)
        elif error is ConnectionError:
            raise error
        else:
            target.producer.send("refused", "x")

    assert run(handle, batch_size=6, batch_wait="1h") == [error]
    assert committed(target) == 6
    assert run(handle, again.append, batch_size=7, batch_wait="1h") == [error]
    assert sorted(places(*good, *again)) == ALL_PLACES


@pytest.mark.parametrize("size", [1, 50])
def test_a_backlog_does_not_keep_another_partition_out_of_the_lists(target, run, size, monkeypatch):
    def handle(records):
        partitions_by_list.append({record.partition for record in records})
        time.sleep(0.002)

    partitions_by_list = []
    monkeypatch.setattr(turns, "TURN_SECONDS_MAX", 0.001)
    for partition in range(3):
        target.producer.send_many("in", ["x"] * 20 * size, partition=partition).result()
    assert run(handle, batch_size=size, batch_wait="1h") == []
    # Each partition alone could fill 20 lists.
    assert set().union(*partitions_by_list[:15]) == {0, 1, 2}


def test_the_wait_begins_with_the_first_record_and_ends_a_short_list(target):
    with target.client.consumer("out") as consumer, ThreadPoolExecutor() as pool:
        reading = pool.submit(next, consumer.batches(size=100, wait="10ms"))
        with pytest.raises(TimeoutError):
            reading.result(0.1)
        target.producer.send_many("out", ["a", "b"])
        assert len(reading.result(30)) == 2


def test_waiting_records_are_not_committed_leave_with_their_partition_and_are_handled_at_a_stop(target):
    lists = []
    with target.client.consumer("in", group="g") as first, ThreadPoolExecutor() as pool:
        running = pool.submit(first.run, lists.append, batch_size=100, batch_wait="1h")
        try:
            until(lambda: sum(first.positions().values()) == 12)
            first.commit()
            assert committed(target) == 0
            with target.client.consumer("in", group="g") as second:
                moved = second.poll(timeout=30)
                first.stop()
                running.result(30)
        finally:
            first.stop()
    assert sorted(places(moved, *lists)) == ALL_PLACES
    assert committed(target) == 8  # the two partitions that `first` has kept


def test_a_record_that_does_not_decode_ends_the_list_before_it(target):
    target.producer.send_many("out", ["1", "2", "{", "4"]).result()
    with target.client.consumer("out", stop="latest", value_codec=quorumlog.JSON) as consumer:
        lists = []
        with pytest.raises(quorumlog.DecodeFailed):
            consumer.run(lists.append, batch_size=10)
        consumer.seek("out", 0, 3)
        consumer.run(lists.append, batch_size=10)
    assert [[record.value for record in records] for records in lists] == [[1, 2], [4]]


@pytest.mark.parametrize("limits", [{"size": 0}, {"size": 1.5}, {"size": "5"}, {"wait": -1}, {"wait": "soon"}])
def test_bad_limits_are_refused(target, limits):
    (argument_name,) = limits
    with pytest.raises(quorumlog.InvalidRequest, match=argument_name):
        target.client.consumer("in").batches(**limits)
