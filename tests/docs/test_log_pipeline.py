"""The log pipeline guide's own files and commands, with the real programs. test_examples.py runs its marked blocks."""

import ast
import json
import logging
import os
import re
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path

import pytest
import yaml

import quorumlog
from dev.docs.markdown import FENCE, ROOT
from quorumlog.sync.log_format import JsonLineFormatter
from tests.client.sql.postgres import Postgres
from tests.harness.ports import free_ports
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

PAGE = (ROOT / "docs/applications/log-pipeline.md").read_text()
QUIX = "quixstreams[postgresql]==3.28.2"
LINES = 200


def long(test):
    """Leave the test to `make test-long`."""
    return pytest.mark.slow(pytest.mark.sweep(quick=0)(pytest.mark.timeout(900)(test)))


def file_on_page(name):
    return FENCE.search(PAGE, PAGE.index(f" as `{name}`:"))["code"]


def command_on_page(beginning):
    [code] = [fence["code"] for fence in FENCE.finditer(PAGE) if fence["code"].startswith(beginning)]
    return code


class Guide:
    """Follows the page in a folder, against a cluster with the topic `logs`."""

    def __init__(self, cluster, client, folder, stack):
        self.cluster = cluster
        self.client = client
        self.folder = folder
        self.stack = stack
        self.environment = os.environ | {"QUORUMLOG_BOOTSTRAP": cluster.bootstrap}
        self.add_programs(Path(sys.executable).parent)
        [self.syslog_port] = free_ports(1)
        self.run("quorumlog topic create")

    def add_programs(self, folder):
        self.environment["PATH"] = f"{folder}:{self.environment['PATH']}"

    def _local(self, code):
        return code.replace("5514", str(self.syslog_port)).replace(
            "localhost:9092", self.cluster.kafka_bootstrap.split(",")[0]
        )

    def save(self, name):
        (self.folder / name).write_text(self._local(file_on_page(name)))

    def _command(self, beginning):
        return self._local(command_on_page(beginning))

    def run(self, beginning, *, check=True):
        options = {"cwd": self.folder, "env": self.environment, "stdout": subprocess.PIPE, "text": True}
        return subprocess.run(["bash", "-c", self._command(beginning)], check=check, **options).stdout

    def start(self, beginning):
        command = ["bash", "-c", f"exec {self._command(beginning)}"]
        process = self.stack.enter_context(subprocess.Popen(command, cwd=self.folder, env=self.environment))
        self.stack.callback(process.kill)
        return process

    def records(self):
        with self.client.consumer("logs", stop="latest") as consumer:
            return list(consumer)

    def check_shipping(self, example, send):
        """The page's example line is found by its field, and `send`'s lines keep their order while the leader dies."""
        self.run(example)
        [first] = until(self.records, "the example line is shipped", 0.2, seconds=120)
        search = ["quorumlog", "consume", "logs", "--field", "level=ERROR", "--time-order"]
        found = subprocess.check_output(search, env=self.environment)
        assert json.loads(found).keys() == {"time", "level", "logger", "message"}
        send(range(LINES))
        self.cluster.kill_leader("logs", first.partition)
        send(range(LINES, 2 * LINES))

        def numbers():
            """Without those that a retry has repeated."""
            ours = [record for record in self.records() if record.partition == first.partition and record != first]
            return list(dict.fromkeys(int(json.loads(record.value)["message"]) for record in ours))

        until(lambda: len(numbers()) == 2 * LINES, "all lines are shipped", 0.5, seconds=120)
        assert numbers() == list(range(2 * LINES))
        assert first.key


@pytest.fixture
def guide(make_cluster, tmp_path):
    cluster = make_cluster(bare=False).up()
    with ExitStack() as stack:
        yield Guide(cluster, stack.enter_context(cluster.connect()), tmp_path, stack)


def test_the_steps_fit_together():
    """As much as needs none of the programs: the commands name the files, and `count.py` takes the shipped lines."""
    for beginning, name in ("rsyslogd", "rsyslog.conf"), ("otelcol", "collector.yaml"), ("python count", "count.py"):
        assert name in command_on_page(beginning)
    assert yaml.safe_load(file_on_page("collector.yaml"))["exporters"]["kafka"]["logs"]["encoding"] == "raw"
    functions = [node for node in ast.parse(file_on_page("count.py")).body if isinstance(node, ast.FunctionDef)]
    names = {"json": json, "datetime": datetime}
    exec(compile(ast.Module(functions, []), "count.py", "exec"), names)
    line = JsonLineFormatter().format(logging.makeLogRecord({"levelname": "ERROR", "created": 1_700_000_000}))
    assert names["parse"](line) == [{"time_ms": 1_700_000_000_000, "error": 1}]
    assert re.findall(r'outname="(\w+)"', file_on_page("rsyslog.conf")) == list(json.loads(line))


@long
@pytest.mark.skipif(shutil.which("rsyslogd") is None, reason="rsyslog is not installed")
def test_rsyslog_ships(guide):
    def connect():
        with suppress(ConnectionRefusedError):
            return socket.create_connection(("127.0.0.1", guide.syslog_port))

    guide.save("rsyslog.conf")
    guide.start("rsyslogd")
    line = f"<14>1 2026-01-31T12:00:00Z {socket.gethostname()} app - - - %d\n".encode()
    with until(connect, "rsyslog listens") as connection:
        guide.check_shipping("logger", lambda numbers: connection.sendall(b"".join(line % one for one in numbers)))


@long
@pytest.mark.skipif(shutil.which("otelcol-contrib") is None, reason="the OpenTelemetry Collector is not installed")
def test_the_collector_ships(guide):
    def send(numbers):
        with (guide.folder / "web.jsonl").open("a") as file:
            file.writelines(f'{{"message": "{number}"}}\n' for number in numbers)

    guide.save("collector.yaml")
    guide.start("otelcol-contrib")
    guide.check_shipping("echo", send)


@long
def test_the_handler_ships_and_quix_streams_counts_into_postgres(guide):
    def totals():
        rows = re.findall(r"\| +(\d+) \| +(\d+)$", guide.run("psql", check=False), re.MULTILINE)
        return [sum(int(row[column]) for row in rows) for column in (0, 1)]

    def log(numbers):
        for number in numbers:
            level = logging.ERROR if number % 4 else logging.INFO
            handler.handle(logging.LogRecord("shop", level, __file__, 0, "%d", (number,), None))

    subprocess.run([sys.executable, "-m", "venv", guide.folder / "quix"], check=True)
    subprocess.run([guide.folder / "quix/bin/pip", "install", "--quiet", "--no-compile", QUIX], check=True)
    guide.add_programs(guide.folder / "quix/bin")
    server = guide.stack.enter_context(Postgres())
    guide.environment |= {"PGHOST": "127.0.0.1", "PGPORT": str(server.port), "PGDATABASE": "postgres"}
    guide.environment |= {"PGUSER": "test", "PGPASSWORD": server.password}
    handler = quorumlog.LogHandler("logs", guide.cluster.bootstrap, key="shop", flush_timeout=120)
    guide.stack.callback(handler.close)
    guide.save("count.py")

    log(range(LINES))
    handler.flush()
    [partition] = {record.partition for record in guide.records()}
    log(range(LINES, 2 * LINES))
    killed = guide.cluster.leader_process("logs", partition)
    killed.kill()
    log(range(2 * LINES, 3 * LINES))
    handler.flush()
    stored = [(record.partition, json.loads(record.value)["message"]) for record in guide.records()]
    assert stored == [(partition, str(number)) for number in range(3 * LINES)]

    killed.start()  # the page's program knows only one node's address
    with guide.client.producer() as producer:
        for value in "not JSON", '"a string"', '{"time": "2026-01-31T12:00:00Z", "level": "INFO"}':
            producer.send("logs", value, key=b"\0a source that is late", partition=partition)
    counting = guide.start("python count.py")
    until(lambda: totals() == [3 * LINES + 1, 3 * LINES * 3 // 4], "all lines are counted", 1, seconds=180)
    counting.kill()
    log(range(LINES))
    guide.start("python count.py")
    until(lambda: totals() == [4 * LINES + 1, 3 * LINES], "the later lines are counted once", 1, seconds=180)
