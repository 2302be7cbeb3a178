"""A failed `run` is logged at once, and its consumer gives up its partitions unless it is read again."""

import asyncio
import logging

import pytest

import quorumlog
from quorumlog.aio.consuming import membership
from tests.harness.waiting import until, until_async


@pytest.fixture
def client(fake, monkeypatch):
    monkeypatch.setattr(membership, "COMMIT_SECONDS", 0.02)
    fake.create("orders", 2)
    with quorumlog.connect(fake.bootstrap) as client:
        with client.producer() as producer:
            for partition in 0, 1:
                producer.send_many("orders", [f"{partition}{letter}" for letter in "abc"], partition=partition)
        yield client


def errors(caplog):
    """The classes of the exceptions that were logged as errors."""
    return [type(line.exc_info[1]) for line in caplog.records if line.levelno == logging.ERROR]


def failing_at(value, handled):
    """A handler that raises at this value, or never if it is None. It adds the other values to `handled`."""

    def handle(record):
        if record.value == value:
            raise ConnectionError("the database is restarting")
        handled.append(record.value)

    return handle


ALL_VALUES = [b"0a", b"0b", b"0c", b"1a", b"1b", b"1c"]


def test_another_member_takes_over_from_a_task_that_nobody_awaits(fake, client, caplog):
    async def main():
        async with quorumlog.aio.connect(fake.bootstrap) as other:
            first = other.consumer("orders", group="g", release_timeout=0.1)
            failing = asyncio.create_task(first.run(failing_at(b"0b", handled)))
            await until_async(lambda: errors(caplog))
            running = asyncio.create_task(other.consumer("orders", group="g").run(failing_at(None, handled)))
            await until_async(lambda: len(handled) == 6 and not first.assignment())
            running.cancel()
            await asyncio.gather(failing, running, return_exceptions=True)

    handled = []
    asyncio.run(main())
    assert sorted(handled) == ALL_VALUES
    assert errors(caplog) == [ConnectionError]


@pytest.mark.parametrize("commit", ["after", "manual"])
def test_the_next_read_rejoins(fake, client, commit):
    handled = []
    lost = []
    options = {"group": "g", "stop": "latest", "commit": commit, "release_timeout": 0.1}
    with client.consumer("orders", **options, on_lost=lost.extend if commit == "after" else None) as consumer:
        for value in b"0b", b"0c":
            with pytest.raises(ConnectionError):
                consumer.run(failing_at(value, handled))
            until(lambda: not fake.groups["g"].members)
        consumer.run(failing_at(None, handled))
    assert sorted(handled) == ALL_VALUES
    assert len(lost) == (4 if commit == "after" else 0)  # two partitions, lost twice


def test_a_consumer_that_is_read_again_or_cancelled_stays_however_slow_it_is(fake, client, caplog):
    async def main():
        async with quorumlog.aio.connect(fake.bootstrap) as other:
            consumer = other.consumer("orders", group="g", release_timeout=0.1)
            with pytest.raises(ConnectionError):
                await consumer.run(failing_at(b"0b", []))
            await consumer.commit()
            slow = asyncio.create_task(consumer.run(lambda _: asyncio.sleep(60)))
            await asyncio.sleep(0.3)  # longer than release_timeout
            slow.cancel()
            await asyncio.sleep(0.3)
            assert len(consumer.assignment()) == 2

    asyncio.run(main())
    assert errors(caplog) == [ConnectionError]
