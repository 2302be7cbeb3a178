"""Each loop of the client, crossed with each way to stop it. Two messages wait, and the handler sends the signals."""

import os
import signal
from pathlib import Path

import pytest

from quorumlog.util import signals
from tests.client.queues.jobs import send
from tests.harness.cluster import Cluster
from tests.harness.forking import run_module

pytestmark = pytest.mark.processes

CONSUMERS = "consumer", "async consumer"
WORKERS = "worker", "async worker", "worker thread"
HANDLERS = "work", "work --processes 1"
COMMANDS = *HANDLERS, "work COMMAND"

# The steps of stopped_program.py; then, by loop, the exit code and how many messages are finished.
WAYS = {
    "doubled SIGTERM SIGTERM pause": {CONSUMERS: (143, 1), WORKERS + COMMANDS: (0, 1), ("pool",): (143, 0)},
    "SIGTERM pause SIGTERM hang": {CONSUMERS + WORKERS: (-15, 0), HANDLERS: (130, 0), ("work COMMAND",): (0, 0)},
    "own SIGTERM pause": {CONSUMERS: (0, 2), WORKERS: (0, 1)},
    "SIGTERM deadlock": {WORKERS + CONSUMERS: (-15, 0)},
    "SIGTERM pause": {CONSUMERS: (143, 1), WORKERS + COMMANDS: (0, 1), ("pool",): (143, 0)},
    "SIGINT pause": {("consumer",): (-2, 0), WORKERS: (0, 1), COMMANDS: (130, 1)},
    "SIGINT pause SIGINT hang": {("worker", "worker thread"): (-2, 0), COMMANDS: (130, 0)},
    "SIGINT pause SIGTERM hang": {WORKERS: (-15, 0), HANDLERS: (130, 0), ("work COMMAND",): (0, 0)},
}
CASES = [(steps, loop, *end) for steps, ends in WAYS.items() for loops, end in ends.items() for loop in loops]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as started:
        yield started


@pytest.mark.slow
@pytest.mark.sweep(quick=23)
@pytest.mark.parametrize(("steps", "loop", "code", "finished"), CASES)
def test_a_loop_is_stopped(cluster, client, name, steps, loop, code, finished, monkeypatch):
    (client.queues if loop in WORKERS + COMMANDS else client.topics).create(name, partitions=1)
    send(client, name, b"first", b"second")
    monkeypatch.chdir(Path(__file__).parent)
    variables = {"QUORUMLOG_BOOTSTRAP": cluster.bootstrap, "NAME": name, "STEPS": steps}
    done = run_module("stopped_program", [loop], os.environ | variables)
    assert (done.returncode, done.stdout.count("finished")) == (code, finished), done.stderr
    assert done.stdout.count("own") == (finished if "own" in steps else 0)
    if loop == "pool":
        assert client.offsets(name) == {0: 3}
    elif loop in CONSUMERS:
        assert sum(at.offset or 0 for at in client.groups.describe(name).offsets) == finished
    else:
        assert client.queues.describe(name).totals.get("acked", 0) == finished


def test_a_loop_that_ends_at_once_still_absorbs_the_doubled_sigterm(monkeypatch, default_sigterm):
    heard = []
    monkeypatch.setattr(signals, "monotonic", lambda: 1.0)
    monkeypatch.setattr(signals, "sleep", lambda _: (heard.append("repeat"), signal.raise_signal(signal.SIGTERM)))
    with signals.handling(lambda _: heard.append("outer")), signals.handling(lambda _: heard.append("inner")):
        signal.raise_signal(signal.SIGTERM)
    assert heard == ["inner", "repeat"]


def test_a_later_loop_does_not_revive_a_handler_that_the_program_has_replaced(default_sigterm):
    heard = []
    with signals.handling(lambda _: heard.append("replaced")):
        signal.signal(signal.SIGTERM, lambda *_: heard.append("own"))
        with signals.stopping_on_signal(lambda: heard.append("loop")):
            signal.raise_signal(signal.SIGTERM)
    assert heard == ["loop", "own"]
