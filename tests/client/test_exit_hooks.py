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


class Lines(logging.Handler):
    def __init__(self):
        super().__init__()
        self.threads = {}

    def emit(self, record):
        self.threads[record.getMessage()] = threading.current_thread().name


@pytest.fixture(params=["INFO", "DEBUG"])
def lines(request, fake, monkeypatch):
    monkeypatch.setattr("quorumlog.aio.log_relay._DRAIN_SECONDS", 0)
    fake.create("logs", 1)
    logging.getLogger("shop")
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
    def callback():
        logging.getLogger("quorumlog").warning("ours")
        logging.getLogger("shop").info("the program's")

    def work():
        with quorumlog.connect(fake.bootstrap) as client:
            client._portal.hand_over(callback)
            client.producer().send("logs", b"line")

    quorumlog.connect(fake.bootstrap).close()  # imports the client
    while_logging_is_locked(lines, work)
    assert fake.values("logs") == [b"line"]
    assert [line for line in lines.threads if line in ("ours", "the program's")] == ["ours", "the program's"]


def test_the_asyncio_client_works_while_logging_is_locked(fake, lines):
    async def send():
        async with quorumlog.aio.connect(fake.bootstrap) as client:
            logging.getLogger("quorumlog").warning("ours")
            await client.producer().send("logs", b"line")

    with asyncio.Runner() as runner:
        runner.run(send())
        while_logging_is_locked(lines, lambda: runner.run(send()))
    assert fake.values("logs") == [b"line"] * 2


def test_a_callbacks_line_is_written_at_once_if_its_handlers_are_free(fake, lines):
    async def log():
        wait_for_relays()
        logging.getLogger("shop").info("the program's")

    with quorumlog.connect(fake.bootstrap, lazy=True) as client:
        client._portal.call(log())
        assert lines.threads["the program's"] == "quorumlog"


SETTING_UP_AGAIN = """
import io, logging.config, os, sys, quorumlog

class ToTopic(logging.Handler):
    def __init__(self):
        super().__init__()
        self.client = quorumlog.connect(sys.argv[1])
        self.producer = self.client.producer()

    def emit(self, record):
        if record.name == "shop":
            self.producer.send("logs", record.msg).add_done_callback(lambda _: logging.getLogger("shop.sent").info("!"))

    def close(self):
        self.client.close()
        super().close()

logging.getLogger("shop.sent")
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
