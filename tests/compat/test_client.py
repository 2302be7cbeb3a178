"""Uses of the blocking client that worked in release 0.1, and that the recorded surface does not cover."""

import asyncio
import contextlib
import subprocess
import sys

import pytest

import quorumlog
import quorumlog.aio
import quorumlog.sync
from tests.client.fake_cluster import FakeCluster


@pytest.fixture
def cluster():
    with FakeCluster() as running:
        running.create("t", 1)
        yield running


@pytest.fixture
def client(cluster):
    with quorumlog.connect(cluster.bootstrap) as connected:
        connected.producer().send_many("t", [b"0", b"1", b"2"]).result(20)
        yield connected


@pytest.mark.slow
def test_assigning_exit_seconds_limits_the_wait_at_exit(cluster):
    cluster.hold_acks = asyncio.Event()
    program = f"""
import quorumlog.sync
quorumlog.sync.EXIT_SECONDS = 0
client = quorumlog.connect({cluster.bootstrap!r})
client.producer().send("t", b"v")
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert "not acknowledged within 0 s" in ended.stderr


def test_producer_and_consumer_wrap_a_portal_and_an_asyncio_object(cluster):
    async def connect():
        return await quorumlog.aio.connect(cluster.bootstrap)

    with contextlib.closing(quorumlog.sync.Portal()) as portal:
        client = portal.call(connect())
        with quorumlog.Producer(portal=portal, producer=client.producer()) as producer:
            producer.send("t", b"a")
            quorumlog.Producer(producer._portal, producer._producer).send_many("t", [b"b"])
        with quorumlog.Consumer(portal=portal, consumer=client.consumer("t", stop="latest")) as consumer:
            assert [record.value for record in consumer] == [b"a", b"b"]
        portal.call(client.close())


@pytest.mark.skipif(sys.gettrace() is not None, reason="under a debugger or coverage the record is repeated")
def test_a_new_loop_continues_after_a_kept_wrapper_was_left_with_break(client):
    with client.consumer("t", stop="latest") as consumer:
        numbered = enumerate(consumer)
        for _ in numbered:
            break
        assert [record.offset for record in consumer] == [1, 2]


def test_a_record_that_raised_under_a_kept_wrapper_is_not_committed(client):
    with client.consumer("t", group="g") as consumer:
        numbered = enumerate(consumer)
        with contextlib.suppress(LookupError):
            for number, _ in numbered:
                if number == 1:
                    raise LookupError
        assert next(iter(consumer)).offset == 1
    assert [record.offset for record in client.consumer("t", group="g", stop="latest")] == [1, 2]
