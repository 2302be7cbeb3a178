"""The manual's half-message recipe, killed or stalled at each of its lines."""

import sqlite3
import subprocess
import sys
from collections import Counter
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.docs.examples import examples_in
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

PAGE = Path(__file__).parents[2] / "docs/messaging/scheduling.md"
RECIPE = next(example.code for example in examples_in(PAGE.read_text()) if "def was_saved" in example.code)
BUYER = """
import functools, itertools, os, signal, sys, types, quorumlog.sync

def trace(frame, event, _):
    if event == "line" and "half" in frame.f_locals and next(lines) == step:
        print(item, flush=True)
        if fault == "kill":
            signal.raise_signal(signal.SIGKILL)
        os.read(0, 1)
    return trace if frame.f_code is buy.__code__ else None

for fault in ("stall", "kill"):
    for step in range(20):
        item, lines = f"{fault}-{step}", itertools.count()
        if not os.fork():
            with quorumlog.connect(sys.argv[1]) as client, client.producer() as producer:
                sys.settrace(trace)
                buy(types.SimpleNamespace(prepare=functools.partial(producer.prepare, check_after="100ms")), item)
            os._exit(next(lines) > step)
        if os.wait()[1] == 0:  # it has no further line
            break
"""


@pytest.mark.slow
def test_a_message_is_sent_if_and_only_if_its_purchase_is_saved(tmp_path, monkeypatch):
    def check(message):
        item, answer = message.value.decode(), None
        with suppress(sqlite3.OperationalError):  # a stalled buyer has the lock
            answer = recipe["was_saved"](message)
            answers.add((item, answer))
        checks[item] += 1
        return answer if checks[item] > 1 else None  # as if the first checker had died before it answered

    def sent():
        with client.consumer("purchases", stop="latest", value_codec=str) as consumer:
            return sorted(record.value for record in consumer)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("quorumlog.aio.timers.POLL_SECONDS", 0.05)
    recipe, checks, answers = {}, Counter(), set()
    exec(RECIPE, recipe)
    recipe["sqlite3"] = SimpleNamespace(connect=partial(sqlite3.connect, timeout=0.05))
    with Cluster(1) as cluster, cluster.connect() as client, closing(sqlite3.connect("shop.db")) as database:
        database.executescript(recipe["SCHEMA"])
        client.topics.create("purchases", partitions=1)
        client.checker("shop", check)
        command = [sys.executable, "-c", RECIPE + BUYER, cluster.bootstrap]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as buyer:
            for line in buyer.stdout:
                until(lambda line=line: checks[line.strip()] > 1, "a second check")
                if line.startswith("stall"):
                    print(file=buyer.stdin, flush=True)
        saved = sorted(item for (item,) in database.execute("select item from purchases"))
        assert all(answer == (item in saved) for item, answer in answers.copy())
        until(lambda: sent() == saved, "one message for each purchase")
    assert {answer for _, answer in answers} == {True, False}
