"""Connections that fail, waits that are interrupted, processes that fork, and what importing costs."""

import asyncio
import signal
import socket
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import AsyncMock

import grpc
import pytest

import quorumlog
from quorumlog.aio.rpc.channels import diagnose
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.waiting import Wait
from tests.harness.fake_cluster import FakeCluster
from tests.harness.ports import free_ports

pytestmark = pytest.mark.processes


@pytest.fixture
def garbage_port() -> Iterator[int]:
    """A port that answers everything with something that is no gRPC."""
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        while True:
            try:
                peer, _ = listener.accept()
            except OSError:
                return
            with peer:
                peer.sendall(b"220 mail.example ESMTP\r\n")

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    yield listener.getsockname()[1]
    listener.shutdown(socket.SHUT_RDWR)
    listener.close()
    thread.join()


def test_a_refused_connection_names_the_address_and_the_fix() -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with pytest.raises(quorumlog.ConnectionFailed, match=f"cannot connect to {address}") as caught:
        quorumlog.connect(address, timeout=0.5)
    assert (caught.value.stage, caught.value.address) == ("tcp", address)
    assert "quorumlog dev" in caught.value.hint


def test_an_unknown_host_is_a_dns_failure() -> None:
    with pytest.raises(quorumlog.ConnectionFailed, match=r"no-such-host\.invalid:7070") as caught:
        quorumlog.connect("no-such-host.invalid", timeout=0.5)
    assert caught.value.stage == "dns"


def test_garbage_on_the_port_is_a_protocol_failure(garbage_port: int) -> None:
    with pytest.raises(quorumlog.ConnectionFailed, match="does not answer as a quorumlog node") as caught:
        quorumlog.connect(f"127.0.0.1:{garbage_port}", timeout=0.5)
    assert caught.value.stage == "protocol"
    assert "client port" in caught.value.hint


def test_several_addresses_are_all_named() -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]
    with pytest.raises(quorumlog.ConnectionFailed) as caught:
        quorumlog.connect(addresses, timeout=0.3)
    assert all(address in str(caught.value) for address in addresses)


def test_a_node_that_is_merely_late_is_not_called_broken() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:  # accepts, and says nothing
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(quorumlog.TimedOut, match=f"{address} did not answer in time") as caught:
            quorumlog.connect(address, timeout=0.3)
    assert "raise the timeout" in caught.value.hint


def test_finding_out_why_a_node_does_not_answer_can_be_cancelled_at_any_step(monkeypatch: pytest.MonkeyPatch) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"

    async def cancelled_after(steps: int) -> bool:
        # No thread, because steps are counted.
        monkeypatch.setattr("quorumlog.aio.rpc.channels.ips_of", AsyncMock(return_value=["127.0.0.1"]))
        task = asyncio.create_task(diagnose(address))
        for _ in range(steps):
            await asyncio.sleep(0)
        in_time = task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() == in_time, f"after {steps} steps it went on, and so does whoever tries again"
        return in_time

    steps = 0
    while asyncio.run(cancelled_after(steps)):
        steps += 1
    assert steps > 1


def test_a_port_of_another_grpc_service_is_named_with_the_fix() -> None:
    server = grpc.server(ThreadPoolExecutor(1))
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    try:
        with pytest.raises(quorumlog.Fatal, match=f"{address} does not support this call") as caught:
            quorumlog.connect(address, timeout=10)
        assert "client port of a quorumlog node (7070 by default)" in caught.value.hint
    finally:
        server.stop(None).wait()


def test_one_good_address_is_enough(fake: FakeCluster) -> None:
    with quorumlog.connect(f"127.0.0.1:{free_ports(1)[0]},{fake.addresses[0]}", timeout=10) as client:
        assert client.topics.list() == []


def test_a_node_that_lags_behind_is_passed_over(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.behind = fake.addresses[0]
    with quorumlog.connect(fake.bootstrap, timeout=10) as client:
        assert client.producer().send("orders", b"a").result(10).offset == 0


def test_the_environment_names_the_cluster(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", fake.bootstrap)
    with quorumlog.connect() as client:
        assert client.topics.list() == []


def test_topics_are_created_described_and_deleted(fake: FakeCluster) -> None:
    with quorumlog.connect(fake.bootstrap) as client:
        created = client.topics.create("orders", partitions=3, configs={"max.message.bytes": 4096})
        assert (len(created.partitions), created.configs) == (3, {"max.message.bytes": "4096"})
        with pytest.raises(quorumlog.TopicExists, match="'orders'") as caught:
            client.topics.create("orders")
        assert "if_not_exists=True" in caught.value.hint
        assert len(client.topics.create("orders", partitions=9, if_not_exists=True).partitions) == 3
        assert [topic.name for topic in client.topics.list()] == ["orders"]
        assert len(client.topics.describe("orders").partitions) == 3
        client.topics.delete("orders")
        client.topics.delete("orders", if_exists=True)
        with pytest.raises(quorumlog.UnknownTopic, match="no topic 'orders'"):
            client.topics.delete("orders")
        with pytest.raises(quorumlog.InvalidRequest, match="contains ' '"):
            client.topics.create("two words")
        with pytest.raises(quorumlog.InvalidRequest, match="partitions=0"):
            client.topics.create("orders", partitions=0)


def test_what_was_done_before_its_answer_was_lost_is_no_failure(fake: FakeCluster) -> None:
    with quorumlog.connect(fake.bootstrap) as client:
        fake.lost_answers = 1
        client.topics.create("orders")
        client.groups.reset("billing", "orders", to="earliest")
        fake.lost_answers = 1
        client.groups.delete("billing")
        fake.lost_answers = 1
        client.topics.delete("orders")
    assert (fake.lost_answers, fake.topics, fake.groups) == (0, {}, {})


def test_a_deletion_whose_answer_was_lost_spares_what_was_made_under_the_name_since(fake: FakeCluster) -> None:
    fake.create("orders", 1)

    def create_again(_: Wait) -> None:
        fake.create("orders", 1, b"again")

    with quorumlog.connect(fake.bootstrap, on_waiting=create_again) as client:
        fake.lost_answers = 1
        client.topics.delete("orders")
    assert list(fake.topics) == ["orders"]


def test_an_alteration_whose_answer_was_lost_spares_what_was_made_under_the_name_since(fake: FakeCluster) -> None:
    (first,) = fake.create("orders", 1)
    fake.lost_answers = 1

    def make_again(wait: Wait) -> None:
        if fake.altered:
            fake.create("orders", 1, b"again")

    with quorumlog.connect(fake.bootstrap, on_waiting=make_again) as client:
        with pytest.raises(quorumlog.UnknownTopic) as caught:
            client.topics.alter("orders", set={"retention.ms": "1000"})
        assert caught.value.outcome is quorumlog.Outcome.UNKNOWN
    assert fake.altered == [first.topic_id]


def test_a_topic_that_was_made_again_before_its_change_is_changed(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    again = b"again"

    def elect(_: Wait) -> None:
        fake.create("orders", 1, again)
        fake.refuse_changes = None

    with quorumlog.connect(fake.bootstrap, on_waiting=elect) as client:
        fake.refuse_changes = make_error(pb.NOT_LEADER, "another node leads")
        client.topics.alter("orders", set={"retention.ms": "1000"})
        assert [topic_id.rstrip(b"0") for topic_id in fake.altered] == [b"again"]
        again = b"and again"
        fake.refuse_changes = make_error(pb.NOT_LEADER, "another node leads")
        client.topics.delete("orders", if_exists=True)
    assert fake.topics == {}


def test_a_topic_that_was_there_is_not_called_created_after_a_redirect(fake: FakeCluster) -> None:
    fake.create("orders", 1)
    fake.refuse_changes = make_error(pb.NOT_LEADER, "another node leads")

    def elect(_: Wait) -> None:
        fake.refuse_changes = None

    with quorumlog.connect(fake.bootstrap, on_waiting=elect) as client, pytest.raises(quorumlog.TopicExists):
        client.topics.create("orders")


def test_a_closed_client_says_so(fake: FakeCluster) -> None:
    client = quorumlog.connect(fake.bootstrap)
    client.close()
    client.close()
    with pytest.raises(quorumlog.Closed, match="connect again"):
        client.topics.list()
    with pytest.raises(quorumlog.Closed, match="connect again"):
        client.producer()
    with pytest.raises(quorumlog.Closed, match="connect again"):
        client.consumer("orders")


WAITS = {
    "connect": "quorumlog.connect(nobody, timeout=None)",
    "send": "producer.send('full', b'x' * 90_000); producer.send('full', b'x' * 90_000)",
    "result": "producer.send('full', b'x').result()",
    "next in a group": "next(client.consumer('empty', group='g'))",
    "send_many": "producer.send_many('full', [b'x' * 90_000] * 9)",
    "flush": "producer.send('full', b'x'); producer.flush()",
    "next": "next(client.consumer('empty'))",
    "values": "next(client.consumer('empty').values())",
    "poll": "client.consumer('empty').poll(timeout=None)",
    "commit": "c = client.consumer('empty', group='stuck'); c.poll(timeout=0.1); c.commit(timeout=None); next(c)",
}


@pytest.mark.sweep(quick=4)
@pytest.mark.slow
@pytest.mark.parametrize("wait", WAITS)
def test_ctrl_c_ends_every_wait(fake: FakeCluster, wait: str) -> None:
    fake.create("empty", 1)
    fake.create("full", 1)
    fake.hold_acks = asyncio.Event()
    program = textwrap.dedent(f"""
        import os, quorumlog
        nobody = "127.0.0.1:{free_ports(1)[0]}"
        client = quorumlog.connect({fake.bootstrap!r})
        producer = client.producer(buffer_memory=100_000)
        try:
            print("waiting", flush=True)
            {WAITS[wait]}
        except KeyboardInterrupt:
            print("interrupted", flush=True)
        os._exit(0)
    """)
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        try:
            assert child.stdout.readline() == "waiting\n"
            # The wait begins some time after this line: interrupt until it has.
            answer: list[str] = []
            reader = threading.Thread(target=lambda: answer.append(child.stdout.readline()))  # type: ignore[union-attr] # above
            reader.start()
            reader.join(0.5)
            child.send_signal(signal.SIGINT)
            reader.join(10)
            assert answer == ["interrupted\n"]
        finally:
            child.kill()


@pytest.mark.slow
def test_ctrl_c_ends_a_wait_that_it_did_not_interrupt(fake: FakeCluster) -> None:
    """As one that comes in the microseconds before the thread sleeps: it is noted, and wakes nobody."""
    fake.create("full", 1)
    fake.hold_acks = asyncio.Event()
    program = textwrap.dedent(f"""
        import _thread, os, quorumlog, threading
        producer = quorumlog.connect({fake.bootstrap!r}).producer()
        producer.send("full", b"v")
        try:
            threading.Timer(0.3, _thread.interrupt_main).start()
            producer.flush()
        except KeyboardInterrupt:
            os._exit(0)
    """)
    subprocess.run([sys.executable, "-c", program], timeout=30, check=True)


@pytest.mark.slow
def test_leaving_the_contexts_by_ctrl_c_takes_no_minute(fake: FakeCluster) -> None:
    fake.create("full", 1)
    fake.hold_acks = asyncio.Event()
    program = textwrap.dedent(f"""
        import quorumlog
        with quorumlog.connect({fake.bootstrap!r}) as client, client.producer() as producer:
            producer.send("full", b"v")
            print("waiting", flush=True)
            producer.flush()
    """)
    with subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as child:
        try:
            assert child.stdout is not None
            assert child.stdout.readline() == "waiting\n"
            child.send_signal(signal.SIGINT)
            _, errors = child.communicate(timeout=15)
        finally:
            child.kill()
    assert "KeyboardInterrupt" in errors
    assert "while leaving the producer: 1 record(s) for full[0] were not delivered" in errors


def test_importing_the_package_does_not_import_grpc() -> None:
    program = "import sys, quorumlog; quorumlog.__version__; sys.exit('grpc' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], timeout=30, check=False).returncode == 0


def test_every_public_name_is_there() -> None:
    assert [name for name in quorumlog.__all__ if not hasattr(quorumlog, name)] == []
    with pytest.raises(AttributeError, match="nonsense"):
        quorumlog.nonsense  # noqa: B018 - looking it up is what is tested


def test_a_lazy_client_starts_before_its_cluster(fake):
    fake.create("orders", 2)
    fake.stop()
    waiting = threading.Event()
    with (
        quorumlog.connect(fake.addresses[0], lazy=True, on_waiting=lambda _: waiting.set()) as client,
        client.producer() as producer,
        client.consumer("orders", group="g") as consumer,
        ThreadPoolExecutor() as threads,
    ):
        sent = threads.submit(producer.send, "orders", "early", partition=1)
        assert waiting.wait(30)
        fake.restart()
        sent.result().result()
        assert next(consumer).value == b"early"


def test_a_lazy_client_connects_only_at_first_use(fake, monkeypatch):
    fake.create("orders", 1)
    monkeypatch.setattr("quorumlog.aio.cluster.KEEP_UP_SECONDS", 0.01)

    async def use():
        async with quorumlog.aio.connect(fake.bootstrap, lazy=True) as client, client.producer():
            await asyncio.sleep(0.1)
            assert not client._cluster.pool.used
            assert await client.offsets("orders") == {0: 0}

    asyncio.run(use())
