"""Sending and closing wait for no lock of `logging`, and exit hooks and signal handlers import nothing."""

import asyncio
import logging
import subprocess
import sys
import threading

import pytest

import quorumlog
from tests.harness.ports import free_ports
from tests.harness.relayed_logs import wait_for_relays

LOG = logging.getLogger("quorumlog")


class Lines(logging.Handler):
    def __init__(self):
        super().__init__()
        self.threads = {}

    def emit(self, record):
        self.threads[record.getMessage()] = threading.current_thread().name


@pytest.fixture(params=["INFO", "DEBUG"])
def lines(request, fake, monkeypatch):
    monkeypatch.setattr("quorumlog.util.relay._DRAIN_SECONDS", 0)
    monkeypatch.setattr("quorumlog.util.relay._LOCKED_SECONDS", 0)
    fake.create("logs", 1)
    level = logging.root.level
    logging.root.addHandler(handler := Lines())
    logging.root.setLevel(request.param)
    yield handler
    logging.root.setLevel(level)
    logging.root.removeHandler(handler)


def while_logging_is_locked(handler, work):
    """Run `work` in another thread, and hold the locks that `dictConfig` holds while it closes `handler`."""
    thread = threading.Thread(target=work, daemon=True)
    with logging._lock, handler.lock:
        logging.root.setLevel(logging.root.level)  # forgets which levels are enabled
        thread.start()
        thread.join(30)
        assert not thread.is_alive()
    wait_for_relays()


def test_the_blocking_client_works_while_logging_is_locked(fake, lines):
    async def send(producer):
        LOG.warning("ours")
        for line in "first", "second":
            future = await producer._producer.send("logs", line)
            future.add_done_callback(lambda _, line=line: logging.getLogger("shop").info(line))

    def work():
        with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
            client._portal.call(send(producer))

    quorumlog.connect(fake.bootstrap).close()  # imports the client
    while_logging_is_locked(lines, work)
    assert fake.values("logs") == [b"first", b"second"]
    assert "ours" in lines.threads
    assert [line for line in lines.threads if line in ("first", "second")] == ["first", "second"]


def test_a_connection_fails_while_logging_is_locked_and_on_waiting_logs(lines):
    def work():
        with pytest.raises(quorumlog.ConnectionFailed):
            quorumlog.connect(f"127.0.0.1:{free_ports(1)[0]}", timeout=0.2, on_waiting=logging.warning)

    work()
    while_logging_is_locked(lines, work)


def test_the_asyncio_client_works_while_logging_is_locked(fake, lines):
    async def send():
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            LOG.warning("ours")
            await client.producer().send("logs", b"line")

    with asyncio.Runner() as runner:
        runner.run(send())
        while_logging_is_locked(lines, lambda: runner.run(send()))
    assert fake.values("logs") == [b"line"] * 2


def test_the_classes_of_logging_and_the_programs_loggers_stay_as_they_are(fake):
    quorumlog.connect(fake.bootstrap).close()
    for logger in logging.root, logging.getLogger("shop"):
        for method in logger.isEnabledFor, logger.handle, logger.manager.getLogger:
            assert "quorumlog" not in method.__globals__["__name__"]


SETTING_UP_AGAIN = """
import io, logging.config, os, sys, threading, quorumlog

def reporting(method):
    def report(self, *arguments):
        if threading.current_thread().name in ("quorumlog", "quorumlog-call"):
            os.write(2, f"the client's thread needs the lock of logging for {self} {arguments}\\n".encode())
        return method(self, *arguments)
    return report

logging.Logger.isEnabledFor = reporting(logging.Logger.isEnabledFor)
logging.Manager.getLogger = reporting(logging.Manager.getLogger)

class ToTopic(logging.Handler):
    def __init__(self):
        super().__init__()
        self.client = quorumlog.connect(sys.argv[1])
        self.producer = self.client.producer()

    def emit(self, record):
        if record.name == "shop":
            self.producer.send("logs", record.msg)

    def close(self):
        self.client.close()
        super().close()

FILE = "[loggers]\\nkeys=root\\n[handlers]\\nkeys=\\n[formatters]\\nkeys=\\n[logger_root]\\nhandlers="
for name, again in {
    "dict": lambda: logging.config.dictConfig({"version": 1, "root": {}, "disable_existing_loggers": False}),
    "file": lambda: logging.config.fileConfig(io.StringIO(FILE), disable_existing_loggers=False),
    "basic": lambda: logging.basicConfig(force=True, handlers=[logging.NullHandler()]),
    "shutdown": logging.shutdown,
}.items():
    logging.basicConfig(force=True, level="DEBUG", handlers=[ToTopic()])
    if not (child := os.fork()):
        logging.getLogger("shop").info(name)
        again()
        os._exit(0)
    os.waitpid(child, 0)
    logging.getLogger("shop").info(name)
    again()
"""


def run(program, *arguments, options=()):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", *options, "-c", program, *arguments]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
@pytest.mark.processes
def test_a_handler_can_close_its_client_when_logging_is_set_up_again(fake):
    fake.create("logs", 1)
    run(SETTING_UP_AGAIN, fake.bootstrap)
    assert fake.values("logs") == [name for name in (b"dict", b"file", b"basic", b"shutdown") for _ in range(2)]


ENDING = """
import logging, multiprocessing, os, signal, sys
import quorumlog
from quorumlog.util.signals import stopping_on_signal

class Reporter:
    def find_spec(self, name, *_):
        os.write(2, f"imported {name}\\n".encode())

def send(value):
    producer.send("logs", value)
    logging.warning(value)
    sys.meta_path.insert(0, Reporter())

producer = quorumlog.connect(sys.argv[1], lazy=True).producer(detached=True, linger=60)
logging.basicConfig(handlers=[quorumlog.LogHandler("logs", sys.argv[1], flush_timeout=60)], format="%(message)s")
with multiprocessing.get_context("fork").Pool(1) as pool:
    pool.apply(send, ["pool"])
with stopping_on_signal(lambda: None):
    send("main")
    os.kill(os.getpid(), signal.SIGTERM)
if not os.fork():
    sys.exit()
os.wait()
"""


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("mode", ["normal", "all"] if sys.version_info >= (3, 15) else ["normal"])
def test_signal_handlers_and_exit_hooks_import_nothing(fake, mode):
    fake.create("logs", 1)
    run(ENDING, fake.bootstrap, options=["-X", f"lazy_imports={mode}"])
    assert fake.values("logs") == [b"pool", b"pool", b"main", b"main"]


NODE_IS_DOWN = """
import atexit, sys, quorumlog

def connect():
    try:
        quorumlog.connect(sys.argv[1], timeout=0.1)
    except quorumlog.ConnectionFailed:
        pass

atexit.register(connect)
"""


@pytest.mark.slow
@pytest.mark.processes
def test_a_node_that_is_down_is_diagnosed_at_exit_too():
    run(NODE_IS_DOWN, f"localhost:{free_ports(1)[0]}")
