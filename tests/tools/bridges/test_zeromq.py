"""`quorumlog bridge zmq` between pyzmq sockets and real nodes."""

import asyncio
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from itertools import islice

import pytest
import zmq

from quorumlog.cli.main import main
from quorumlog.tools.bridges.zeromq import sockets
from tests.tools.bridges import bridge_metrics

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SHAPES = [[b"value"], [b""], [b"key", b"\xff"], [b"", b"a", b"", b"z"]]
TOO_LARGE = bytes(2 << 20)


@pytest.fixture
def bridge(cluster, name):
    """Starts a bridge. Returns its process, and a socket at the other end."""

    def start(mode, kind, *options, connect=False):
        socket = stack.enter_context(context.socket(kind))
        socket.rcvtimeo, socket.linger = 60_000, 0
        where = ["--bind", "tcp://localhost:*"]
        if connect:
            where = ["--connect", f"tcp://127.0.0.1:{socket.bind_to_random_port('tcp://127.0.0.1')}"]
        command = [sys.executable, "-m", "quorumlog", "bridge", "zmq", mode, name, "-b", cluster.bootstrap]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = stack.enter_context(subprocess.Popen([*command, *where, *options], text=True, **pipes))
        stack.callback(process.kill)
        line = process.stdout.readline()
        assert line.startswith("ready "), process.stderr.read()
        if not connect:
            socket.connect(line.split()[1])
        return process, socket

    with zmq.Context() as context, ExitStack() as stack:
        yield start


def ask(socket, *frames):
    socket.send_multipart(frames)
    return socket.recv_multipart()


def stop(process):
    process.terminate()
    return process.wait(), process.stderr.read()


def test_frames_pass_unchanged_from_push_to_sub(client, name, bridge):
    client.topics.create(name, partitions=1)
    (pulling, push), (publishing, sub) = bridge("pull", zmq.PUSH, bridge_metrics.OPTION), bridge("pub", zmq.SUB)
    sub.subscribe("")
    while not sub.poll(100):
        push.send(b"probe")
    for frames in [TOO_LARGE], *SHAPES:
        push.send_multipart(frames)
    received = (frames for frames in iter(sub.recv_multipart, None) if frames != [b"probe"])
    assert list(islice(received, len(SHAPES))) == SHAPES
    assert bridge_metrics.counted(pulling.stderr.readline(), "messages", direction="in", outcome="error") == 1
    code, errors = stop(pulling)
    assert (code, "skipped 1 message" in errors, stop(publishing)[0]) == (1, True, 0)


def test_the_two_sigterms_of_coreutils_timeout_are_one_stop(cluster, client, name, monkeypatch):
    async def messages(_):
        yield [b"held"]
        for _ in range(2):
            signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(0.1)
        yield [b"arrived"]

    monkeypatch.setattr(sockets.BridgeSocket, "messages", messages)
    monkeypatch.setattr("quorumlog.util.signals.REPEAT_SECONDS", 1)
    client.topics.create(name, partitions=1)
    assert main(["bridge", "zmq", "pull", name, "--bind", "tcp://127.0.0.1:*", "-b", cluster.bootstrap]) == 0
    assert client.offsets(name) == {0: 2}


def test_sub_filters_and_stops_at_a_full_queue(client, name, bridge):
    client.queues.create(name, max_length=1)
    process, pub = bridge("sub", zmq.XPUB, "--subscribe", "eu.", connect=True)
    assert pub.recv() == b"\1eu."
    for key in b"us.ny", b"eu.fr":
        pub.send_multipart([key, b"x"])
    with client.consumer(name) as consumer:
        assert next(iter(consumer)).key == b"eu.fr"
    pub.send(b"eu.de")
    assert (process.wait(), "full" in process.stderr.read()) == (1, True)


def test_jobs_return_until_they_are_settled(client, name, bridge):
    client.queues.create(name, backoff=0)
    with client.producer() as producer:
        for value in b"bad", b"good":
            producer.send(name, value)

    def get(expected):
        while (reply := ask(worker, b"GET")) == [b"EMPTY"]:
            pass
        assert reply[::2] == [b"JOB", expected]
        return reply[1]

    process, worker = bridge("jobs", zmq.REQ, "--prefetch", "1", "--ack-timeout", "100ms")
    expired, _ = get(b"bad"), get(b"bad")
    assert ask(worker, b"ACK", expired)[0].startswith(b"ERROR no such job")
    assert ask(worker, b"hello")[0].startswith(b"ERROR send [GET]")
    assert stop(process)[0] == 0
    process, worker = bridge("jobs", zmq.REQ, "--prefetch", "1", bridge_metrics.OPTION)
    for verb, value in (b"REJECT", b"bad"), (b"NACK", b"good"), (b"ACK", b"good"):
        assert ask(worker, verb, get(value)) == [b"OK"]
    assert ask(worker, b"GET") == [b"EMPTY"]
    assert [record.value for record in client.queues.peek(f"{name}.dead")] == [b"bad"]
    assert bridge_metrics.counted(log := process.stderr.readline(), "messages", direction="out", outcome="ok") == 3
    assert bridge_metrics.counted(log, "requests", operation="ACK", status="OK") == 1


def test_mistakes_are_named(cluster, client, name, capsys, monkeypatch):
    def run(endpoint, *options):
        assert main(["bridge", "zmq", "pull", name, "--bind", endpoint, "-b", cluster.bootstrap, *options])
        return capsys.readouterr().err

    assert "topic create" in run("tcp://127.0.0.1:*")
    client.topics.create(name, partitions=1)
    assert "not a valid endpoint" in run("tcp://127.0.0.1:70000")
    assert "in use" in run(f"tcp://{cluster.bootstrap.split(',')[0]}")
    assert "HOST:PORT" in run("tcp://127.0.0.1:*", "--metrics=9100")
    assert "in use" in run("tcp://127.0.0.1:*", "--metrics", cluster.bootstrap.split(",")[0])
    monkeypatch.setitem(sys.modules, "zmq", None)
    assert "pip install '.[zmq]'" in run("tcp://127.0.0.1:*")


def test_router_replies_in_order_and_only_after_the_commit(cluster, client, name, bridge):
    client.topics.create(name, partitions=1)
    process, dealer = bridge("router", zmq.DEALER)
    assert ask(dealer, TOO_LARGE)[0].startswith(b"ERROR ")
    values = [b"%d" % number for number in range(3000)]
    for value in values:
        dealer.send_multipart([value, b"", value])
        if value == b"1000":
            cluster.kill(killed := cluster.leader(name))
    assert [dealer.recv_multipart() for _ in values] == [[value, b"", b"OK 0 " + value] for value in values]
    with client.consumer(name, stop="latest") as consumer:
        assert [record.value for record in consumer] == values
    cluster.kill(killed % 3 + 1)
    dealer.send(b"no quorum")
    assert not dealer.poll(500)
    process.terminate()
    assert not dealer.poll(500)
    process.send_signal(signal.SIGINT)
    code, errors = process.wait(), process.stderr.read()
    assert (code, "may not be stored" in errors, "Traceback" in errors) == (1, True, False), errors


@pytest.mark.parametrize(("seconds", "expected"), [(60, 500), (0, 10)])
def test_a_stopped_socket_is_drained_until_it_is_empty_or_time_is_up(monkeypatch, caplog, seconds, expected):
    for constant, value in {"DRAIN_MESSAGES": 10, "DRAIN_SECONDS": seconds, "POLL_MS": 2000}.items():
        monkeypatch.setattr(sockets, constant, value)

    async def drain(push):
        with closing(sockets.BridgeSocket("pull", ["tcp://127.0.0.1:*"], [], lambda at: push.connect(*at))) as socket:
            socket.open()
            for _ in range(501):
                push.send(b"")
            await anext(socket.messages())
            socket.stopping = True
            return [frames async for frames in socket.messages()]

    with zmq.Context() as context, context.socket(zmq.PUSH) as push:
        push.linger = 0
        assert len(asyncio.run(drain(push))) == expected
    assert bool(caplog.records) == (expected < 500)
