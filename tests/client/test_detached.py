"""Sends and log calls that must not wait for the cluster."""

import asyncio
import json
import logging
import random
import re
import signal
import subprocess
import sys
import weakref

import pytest

import quorumlog
from quorumlog.aio.producing import failure_log
from tests.harness.waiting import until

pytestmark = pytest.mark.processes


@pytest.fixture
def client(fake):
    """A client that starts while the cluster is down."""
    fake.create("logs", 1)
    fake.stop()
    with quorumlog.connect(fake.bootstrap, lazy=True) as lazy:
        yield lazy


def test_early_records_arrive_in_order_where_their_futures_say(fake, client):
    partitions, producer, rng = (
        fake.create("wide", 3),
        client.producer(detached=True, batch_size=500),
        random.Random(1),
    )
    sent, keys = {}, [b"a", b"b", b"c", b"d"]
    bulk = producer.send_many("wide", [b""] * 40, keys=keys * 10)
    for number in range(600):
        if number == 200:
            fake.restart()
        if number == 400:
            bulk.result()
        value, key = b"%03d" % number, rng.choice([None, *keys])
        sent[value] = key, producer.send("wide", value, key=key, partition=None if key else rng.choice([None, 2]))
    producer.flush()
    stored, homes = [one.values() for one in partitions], {}
    for value, (key, future) in sent.items():
        where = future.result(0)
        assert stored[where.partition][where.offset] == value
        assert key is None or homes.setdefault(key, where.partition) == where.partition
    assert all(values == sorted(values) for values in stored)
    assert (sum(one.count for one in bulk.result()), sum(map(len, stored))) == (40, 640)
    assert producer._producer._core.buffered_bytes == 0
    dropped = weakref.ref(producer._producer)
    del producer
    until(lambda: dropped() is None)


def test_a_late_error_costs_one_record_and_reaches_its_future_and_the_log(fake, client, caplog, monkeypatch):
    monkeypatch.setattr(failure_log, "GRACE_SECONDS", 0.01)
    producer = client.producer(detached=True)
    producer.send("logs", "before")
    futures = {
        "UNKNOWN_TOPIC": producer.send("missing", "x"),
        "UNKNOWN_PARTITION": producer.send("logs", "x", partition=1),
        "RECORD_TOO_LARGE": producer.send("logs", bytes(2 << 20)),
    }
    last = producer.send("logs", "after")
    fake.restart()
    assert [future.exception().code for future in futures.values()] == list(futures)
    assert last.result().offset == 1
    until(lambda: sum(line.args[0].count for line in caplog.records if line.funcName == "log_failed_send") == 3)
    fake.create("missing", 1)
    assert producer.send("missing", "x").result().offset == 0
    with pytest.raises(quorumlog.DeliveryFailed):
        producer.close()


def test_early_records_expire_and_make_room(client):
    producer = client.producer(detached=True, delivery_timeout=0.05, batch_size=100, buffer_memory=100)
    first = producer.send("logs", bytes(80))
    producer.send("logs", bytes(80))
    assert isinstance(first.exception(0).__cause__, quorumlog.TimedOut)
    with pytest.raises(quorumlog.DeliveryFailed) as failed:
        producer.close(timeout=0)
    assert (failed.value.count, failed.value.outcome) == (2, quorumlog.Outcome.NOT_APPENDED)


@pytest.mark.parametrize("steps", [0, 1, 3])
def test_the_end_of_the_loop_delivers_early_records(fake, steps):
    async def main():
        client = await quorumlog.aio.connect(fake.bootstrap, lazy=True)
        await client.producer(detached=True).send("logs", "last")
        for _ in range(steps):
            await asyncio.sleep(0)

    fake.create("logs", 1)
    asyncio.run(main())
    assert fake.values("logs") == [b"last"]


@pytest.mark.parametrize("options", [{}, {"wait_for_topics": True, "detached": True}])
def test_a_first_send_ends_with_the_delivery_timeout(client, options):
    producer = client.producer(delivery_timeout=0.05, **options)
    for send, value in (producer.send, "x"), (producer.send_many, ["x"]):
        with pytest.raises(quorumlog.TimedOut, match="delivery_timeout"):
            send("logs", value, timeout=1000)


def test_the_handler_buffers_then_counts_and_outlasts_a_new_configuration(fake, client, capsys):
    handler = quorumlog.LogHandler("logs", fake.bootstrap, buffer_memory=10 * 20, flush_timeout=60)
    handler.setFormatter(logging.Formatter())
    for number in range(25):
        handler.handle(logging.makeLogRecord({"msg": f"{number:04}", "levelno": logging.INFO}))
    fake.restart()
    logging.shutdown([weakref.ref(handler)])  # as dictConfig does
    handler.handle(logging.makeLogRecord({"msg": "\udc80", "levelno": logging.INFO}))
    handler.close()
    assert fake.values("logs") == [*(b"%04d" % number for number in range(10)), rb"\udc80"]
    assert handler.dropped == 15
    assert "15" in capsys.readouterr().err


def test_the_handlers_own_event_loop_causes_no_errors_of_older_grpcio(fake, caplog):
    fake.create("logs", 1)
    handler = quorumlog.LogHandler("logs", fake.bootstrap, flush_timeout=60)
    with quorumlog.connect(fake.bootstrap) as other, other.producer(linger=0) as producer:
        caplog.clear()
        for _ in range(30):
            handler.emit(logging.makeLogRecord({"msg": "line"}))
            producer.send("logs", "record").result()
        handler.close()
        assert caplog.text.count("BlockingIOError") == 0


def messages(cluster):
    return [json.loads(line)["message"] for line in cluster.values("logs")]


PROGRAM = """
import logging.config, os, sys
handler = {"class": "quorumlog.LogHandler", "topic": "logs", "bootstrap": sys.argv[1], "flush_timeout": sys.argv[2]}
logging.config.dictConfig({"version": 1, "handlers": {"q": handler}, "root": {"handlers": ["q"], "level": "DEBUG"}})
if not os.fork():
    logging.info("child")
    os._exit(0)
os.wait()
logging.info("parent")
logging.config.dictConfig({"version": 1})  # as uvicorn does
logging.info("last")
"""


@pytest.mark.slow
def test_the_handler_flushes_at_exit_or_says_what_it_lost(fake):
    def run(seconds):
        command = [sys.executable, "-c", PROGRAM, fake.bootstrap, seconds]
        return subprocess.run(command, check=True, capture_output=True, text=True, timeout=100).stderr

    fake.create("logs", 1)
    assert "dropped" not in run("60")
    assert messages(fake) == ["child", "parent", "last"]
    fake.stop()
    assert re.findall(r"dropped (\d)", run("0.05")) == ["1", "1", "2"]


LATE_LINES = """
import atexit, sys
atexit.register(lambda: log.warning("after logging's own hook"))
import logging.handlers
atexit.register(lambda: log.warning("after quorumlog's hook"))
import quorumlog

log, handler = logging.getLogger("shop"), quorumlog.LogHandler("logs", sys.argv[1], flush_timeout=sys.argv[2])
log.addHandler(handler)
(buffered := logging.getLogger("buffered")).addHandler(logging.handlers.MemoryHandler(100, target=handler))
buffered.warning("buffered")
"""
UVICORN = """
import contextlib, os, signal, uvicorn
from starlette.applications import Starlette

@contextlib.asynccontextmanager
async def lifespan(app):
    os.kill(os.getpid(), signal.SIGTERM)
    yield
    log.warning("stopping")

uvicorn.run(Starlette(lifespan=lifespan), port=0, log_config=None)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "lines"),
    [
        ("", ["after quorumlog's hook", "buffered", "after logging's own hook"]),
        (UVICORN, ["stopping", "buffered"]),
    ],
    ids=["atexit", "uvicorn"],
)
def test_the_last_lines_are_shipped_or_reported(fake, ending, lines):
    def run(seconds):
        command = [
            sys.executable,
            "-c",
            LATE_LINES + ending,
            fake.bootstrap.replace("127.0.0.1", "localhost"),
            seconds,
        ]
        done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=100)
        assert done.returncode == (-signal.SIGTERM if ending else 0)
        return done.stderr

    if ending:
        pytest.importorskip("uvicorn", minversion="0.29")  # older ones do not end by the signal
    fake.create("logs", 1)
    assert run("60") == ""
    assert messages(fake) == lines
    fake.stop()
    assert re.findall(r"dropped (\d)", run("0.05"))[-1] == str(len(lines))
