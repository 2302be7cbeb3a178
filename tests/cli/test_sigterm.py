"""`produce` and `consume` deliver what they hold before SIGTERM ends them."""

import argparse
import asyncio
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorumlog.cli.input_files import add_input_options, read_records
from quorumlog.cli.input_stop import InputStop
from tests.cli.command_line import PROGRAM, SECONDS
from tests.client.reading import fill
from tests.harness.waiting import until

pytestmark = pytest.mark.processes


@contextmanager
def piped(data, *options):
    """Yields the records of a pipe that is stopped while it holds `data`, its two ends, and the warnings."""
    add_input_options(parser := argparse.ArgumentParser())
    (reading, writing), warnings = os.pipe(), []
    with open(reading, "rb", buffering=0) as reader, open(writing, "wb", buffering=0) as writer:
        writer.write(data)
        path, stop = Path(f"/dev/fd/{reading}"), InputStop(requested=True)
        records = read_records(path, parser.parse_args(options), lambda line, _: warnings.append(line), stop)
        yield records, reader, writer, warnings


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le"])
@pytest.mark.parametrize(
    ("kind", "held", "rest", "value"),
    [
        ("lines", "one\ntw", "o\n", b"two"),
        ("jsonl", "1\n[2", "]\r\n", b"[2]"),
        ("csv", 'name\none\n"t', 'w\no"\n', b'{"name":"tw\\no"}'),
        ("records", '{"value":"one"}\n{"value"', ':"two"}\n', b"two"),
    ],
)
def test_a_stop_finishes_the_current_record_or_reports_it(monkeypatch, encoding, kind, held, rest, value):
    arguments = held.encode(encoding), "--format", kind, "--encoding", encoding
    monkeypatch.setattr("quorumlog.cli.input_stop.FINISH_SECONDS", SECONDS)
    with piped(*arguments) as (records, reader, writer, warnings):
        next(records)
        writer.write(f"{rest}later\n".encode(encoding))
        assert ([record.value for record in records], warnings) == ([value], [])
        assert reader.read(99).decode(encoding) == "later\n"

    monkeypatch.setattr("quorumlog.cli.input_stop.FINISH_SECONDS", 0.01)
    with piped(*arguments) as (records, _, _, warnings):
        assert (len(list(records)), warnings) == (1, [held.count("\n") + 1])


@pytest.mark.parametrize("writer_dies", [False, True])
@pytest.mark.parametrize(
    ("kind", "held", "reported"),
    [
        ("lines", b"100\n20", [2]),
        ("lines", b"100\n", []),
        ("csv", b'name\none\n"t\nw\n', [3]),
        ("csv", b'name\n"o\nne"\n\n', []),
    ],
)
def test_half_a_record_is_reported_and_never_sent(monkeypatch, writer_dies, kind, held, reported):
    monkeypatch.setattr("quorumlog.cli.input_stop.FINISH_SECONDS", SECONDS if writer_dies else 0.01)
    with piped(held, "--format", kind) as (records, _, writer, warnings):
        next(records)
        if writer_dies:
            writer.close()
        assert (list(records), warnings) == ([], reported)


def test_produce_delivers_its_buffer_and_its_pipe(fake):
    fake.create("t", 1)
    lines = [b"%d" % number for number in range(5000)]
    fake.hold_acks = held = asyncio.Event()
    with subprocess.Popen([*PROGRAM, "produce", "t", "-b", fake.bootstrap], stdin=subprocess.PIPE) as program:
        os.write(program.stdin.fileno(), b"first\n")
        until(lambda: fake.values("t"))
        os.write(program.stdin.fileno(), b"\n".join(lines) + b"\n")
        program.terminate()
        fake.loop.call_soon_threadsafe(held.set)
        assert program.wait(SECONDS) == 143
    assert fake.values("t") == [b"first", *lines]


SIGTERM_AFTER_A_POLL = """
import signal, sys
from quorumlog import Consumer
from quorumlog.cli.main import main

def poll(consumer, poll=Consumer.poll, **options):
    Consumer.poll = poll
    records = poll(consumer, **options | {"max_records": 3})
    signal.raise_signal(signal.SIGTERM)
    return records

Consumer.poll = poll
sys.exit(main())
"""


def consume(cluster, *options):
    command = [sys.executable, "-c", SIGTERM_AFTER_A_POLL, "consume", "t", "-b", cluster.bootstrap, *options]
    done = subprocess.run(command, capture_output=True, timeout=SECONDS, check=False)
    assert done.returncode == 143, done.stderr
    return done.stdout.split()


@pytest.mark.slow
def test_consume_writes_and_commits_what_it_has_read(fake, tmp_path):
    parquet = pytest.importorskip("pyarrow.parquet")
    fill(fake, "t", 1, 10)
    path = tmp_path / "t.parquet"
    assert consume(fake, "-g", "g", "--format", "%o") == [b"0", b"1", b"2"]
    consume(fake, "-g", "g", "--parquet", path)
    assert fake.groups["g"].committed["t", 0][0] == 6
    assert parquet.read_table(path)["offset"].to_pylist() == [3, 4, 5]
    path.write_bytes(b"old")
    consume(fake, "--parquet", path)  # half an export replaces no file
    assert path.read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [path]
