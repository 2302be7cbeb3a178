"""How the program ends when the process around it is not as usual: a process, its streams, its exit code."""

import os
import subprocess
import sys

import pytest

import quorumlog
from tests.cli.command_line import PROGRAM, SECONDS
from tests.harness.fake_cluster import FakeCluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]

HELP = ["-m", "quorumlog", "--help"]


def run(*command: str, redirected: str = "") -> subprocess.CompletedProcess[str]:
    """Run Python with its standard streams redirected as a shell would."""
    return subprocess.run(
        ["sh", "-c", f'exec "$@" {redirected}', "sh", sys.executable, *command],
        capture_output=True,
        text=True,
        timeout=SECONDS,
        check=False,
        env={key: value for key, value in os.environ.items() if key != "PYTHONUNBUFFERED"},
    )


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(("redirected", "reason"), [(">&-", "it is closed"), (">/dev/full", "No space left on device")])
@pytest.mark.parametrize("command", [HELP, ["-m", "quorumlog"], ["-m", "quorumlog", "doctor", "-b", "127.0.0.1:1"]])
def test_an_output_that_cannot_be_written_is_named(command: list[str], redirected: str, reason: str) -> None:
    done = run(*command, redirected=redirected)
    assert done.stderr.splitlines() == [
        f"quorumlog: cannot write to standard output: {reason}",
        "hint: redirect it to a disk with free space, or to /dev/null",
    ]
    assert done.returncode == 1


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("redirected", [">&-", "<&-", "<&- >&-", "2>&-", ">/dev/full"])
def test_a_stream_that_is_not_needed_may_be_closed(redirected: str) -> None:
    done = run("-m", "quorumlog", "topic", "list", "-b", "127.0.0.1:1", redirected=redirected)
    told = [] if "2>&-" in redirected else ["quorumlog: cannot connect to 127.0.0.1:1: Connection refused"]
    assert (done.returncode, done.stderr.splitlines()[:1]) == (1, told)


CTRL_C_WHILE_IT_LOADS = """
import signal, sys

class Pressed:
    def find_spec(self, name, path=None, target=None):
        if name == MODULE:
            signal.raise_signal(signal.SIGINT)

sys.meta_path.insert(0, Pressed())
from quorumlog.cli.main import main
sys.exit(main())
"""


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("module", ["quorumlog.cli.program", "quorumlog.errors", "google.protobuf", "grpc"])
def test_ctrl_c_while_the_program_is_loaded_ends_it_like_any_other(module: str) -> None:
    done = run("-c", CTRL_C_WHILE_IT_LOADS.replace("MODULE", repr(module)), "topic", "list", "-b", "127.0.0.1:1")
    assert (done.returncode, done.stdout, done.stderr) == (130, "", "")


CTRL_C_THAT_WAKES_NOBODY = """
import _thread, sys, threading
from quorumlog.cli.commands import produce
from quorumlog.cli.main import main

def read_records(*arguments, read=produce.read_records):
    threading.Timer(0.3, _thread.interrupt_main).start()
    return read(*arguments)

produce.read_records = read_records
sys.exit(main())
"""


def test_ctrl_c_ends_a_wait_for_input_that_it_did_not_interrupt(fake: FakeCluster) -> None:
    """As one that comes in the microseconds before the read begins."""
    fake.create("t", 1)
    command = [sys.executable, "-c", CTRL_C_THAT_WAKES_NOBODY, "produce", "t", "-b", fake.bootstrap]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as program:
        assert program.wait(SECONDS) == 130


def test_a_pause_in_an_input_that_does_not_block_is_not_its_end(fake: FakeCluster) -> None:
    """Any program that has had the same pipe or terminal may have left it so."""
    fake.create("t", 1)
    reading, writing = os.pipe2(os.O_NONBLOCK)
    os.write(writing, b"one\ntw")
    with (
        open(reading, "rb") as stdin,
        subprocess.Popen([*PROGRAM, "produce", "t", "-b", fake.bootstrap], stdin=stdin) as program,
        open(writing, "wb") as rest,
        quorumlog.connect(fake.bootstrap) as client,
        client.consumer("t") as consumer,
    ):
        assert consumer.poll(timeout=SECONDS)
        rest.write(b"o\nthree\n")
    assert (program.returncode, fake.values("t")) == (0, [b"one", b"two", b"three"])


def test_an_output_that_does_not_block_is_waited_for_when_it_is_full(fake: FakeCluster) -> None:
    fake.create("t", 1)
    more_than_a_pipe_holds = b"x" * 900_000
    with quorumlog.connect(fake.bootstrap) as client, client.producer() as producer:
        producer.send("t", more_than_a_pipe_holds)
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with (
        subprocess.Popen([*PROGRAM, "consume", "t", "-n", "1", "-b", fake.bootstrap], stdout=writing) as program,
        open(reading, "rb", buffering=0) as stdout,
    ):
        os.close(writing)
        read_bytes = sum(map(len, iter(lambda: stdout.read(64), b"")))  # more slowly than it is written
    assert (program.returncode, read_bytes) == (0, len(more_than_a_pipe_holds) + 1)
