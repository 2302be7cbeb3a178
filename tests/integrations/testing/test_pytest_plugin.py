"""The pytest plugin, as a user's test suite sees it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

import quorumlog
from tests.harness.fake_cluster import FakeCluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.sweep(quick=0)
def test_records_survive_a_kill_a_restart_and_a_pause(quorumlog_cluster, quorumlog_client):
    cluster, client = quorumlog_cluster, quorumlog_client
    client.topics.create("orders")
    with client.producer(linger="1ms", batch_size="16KiB", buffer_memory="1MB") as producer:
        producer.send("orders", b"1").result("1m")
        killed = cluster.kill_leader()
        producer.send("orders", b"2").result()
        assert cluster.leader("orders") != killed
        with pytest.raises(quorumlog.InvalidRequest, match="was killed"):
            cluster.pause(killed)
        cluster.restart(killed)
        paused = killed % 3 + 1  # the majority now needs the restarted node
        cluster.pause(paused)
        producer.send("orders", b"3").result()
        cluster.resume(paused)
    with client.consumer("orders", stop="latest", prefetch_bytes="1MiB") as consumer:
        assert [record.value for record in consumer] == [b"1", b"2", b"3"]
    assert "orders" in AdminClient({"bootstrap.servers": cluster.kafka_bootstrap}).list_topics(timeout=60).topics
    with pytest.raises(quorumlog.UnknownPartition, match="odrers"):
        cluster.kill_leader("odrers")


@pytest.mark.sweep(quick=0)
@pytest.mark.quorumlog(nodes=1)
def test_leaders_are_found_with_permissions_on(quorumlog_cluster, quorumlog_client):
    cluster = quorumlog_cluster
    for user in "ann", "admin":
        quorumlog_client.users.create(user, "secret")
    quorumlog_client.acls.enable("admin")
    for next_user in "ann", "admin":
        with pytest.raises(quorumlog.AuthenticationFailed, match="describe permission"):
            cluster.leader()
        cluster.log_in(next_user, "secret")
    cluster.restart(cluster.kill_leader())
    with cluster.connect() as client:
        assert client.acls.whoami() == "admin"


USER_TESTS = """
import pathlib, sys, pytest, quorumlog

def test_the_plugin_loads_no_grpc():
    assert "grpc" not in sys.modules

@pytest.mark.quorumlog(nodes=1)
def test_fails(quorumlog_cluster):
    with quorumlog.connect() as client:
        count = len(client.cluster.status().nodes)
    pathlib.Path("pid").write_text(str(quorumlog_cluster._dev.nodes[1].pid))
    quorumlog_cluster.pause(1)
    pytest.fail(f"saw {count} node")
"""


def run_pytest(folder, code):
    (folder / "test_user.py").write_text(code)
    command = [sys.executable, "-m", "pytest", "--strict-markers"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False).stdout


@pytest.mark.sweep(quick=0)
def test_the_guide_passes(tmp_path):
    guide = (Path(__file__).parents[3] / "docs/python/pytest-plugin.md").read_text()
    assert "1 passed" in run_pytest(tmp_path, re.search(r"```python(.*?)```", guide, re.DOTALL)[1])


def test_a_failed_test_shows_the_logs_and_leaves_no_node(tmp_path):
    output = run_pytest(tmp_path, USER_TESTS)
    for expected in ("1 failed, 1 passed", "saw 1 node", "Captured quorumlog node 1"):
        assert expected in output
    assert not Path("/proc", (tmp_path / "pid").read_text()).exists()


DYING_PROGRAM = """
import os, quorumlog.testing
with quorumlog.testing.LocalCluster(1) as cluster:
    print(cluster._dev.nodes[1].pid, end="", flush=True)
    os._exit(0)
"""


def test_nodes_stop_when_their_owner_dies(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    pid = subprocess.check_output([sys.executable, "-c", DYING_PROGRAM], text=True)
    until(lambda: not Path("/proc", pid).exists(), "the node exits")


APP_TESTS = """
import asyncio, logging, os, pytest, quorumlog

pytestmark = pytest.mark.quorumlog(nodes=1)
client, eager = quorumlog.connect(lazy=True), quorumlog.connect()
producer, handler = client.producer(), quorumlog.LogHandler("mails", flush_timeout=60)
handler.setFormatter(logging.Formatter())
loop = asyncio.new_event_loop()
async_client = loop.run_until_complete(quorumlog.aio.connect(lazy=True))
async_producer, left_over = async_client.producer(), []

@pytest.fixture(scope="module")
def wider():
    with pytest.raises(quorumlog.InvalidRequest):
        producer.send("mails", "too early")

@pytest.fixture
def topic():
    client.topics.create("mails")

@pytest.mark.parametrize("name", ["ada", "bob"])
def test_sign_up(wider, topic, quorumlog_cluster, name):
    producer.send("mails", name).result()
    loop.run_until_complete(loop.run_until_complete(async_producer.send("mails", name)))
    handler.emit(logging.makeLogRecord({"msg": name}))
    handler.flush()
    with quorumlog.connect() as own, own.consumer("mails", stop="latest", value_codec=str) as consumer:
        assert [record.value for record in consumer] == [name] * 3
    if not left_over:
        never_closed = quorumlog.connect()
        quorumlog_cluster.kill(1)
        left_over.extend([producer.send("mails", "buffered"), never_closed])

def test_without_the_fixture():
    assert left_over[0].exception(0)
    producer.send("mails", "on purpose").result()
    loop.run_until_complete(async_client.close())
"""


def test_clients_made_at_import_follow_each_test(tmp_path, monkeypatch):
    (tmp_path / "test_app.py").write_text(APP_TESTS)
    python = tmp_path / "nodes/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text(f'#!/bin/sh\necho started >> "$0.log"\nexec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    with FakeCluster() as real:
        real.create("mails", 1)
        for name, value in {"BOOTSTRAP": real.bootstrap, "USER": "shop", "PASSWORD": "secret"}.items():
            monkeypatch.setenv(f"QUORUMLOG_{name}", value)
        command = [sys.executable, "-m", "pytest", "--quorumlog-python=nodes"]
        output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
        assert "3 passed" in output, output
        assert output.count(real.bootstrap) == 1, "the warning about the client that is not lazy"
        assert output.count("UserWarning") == 1, output
        assert real.values("mails") == [b"on purpose"]
    assert python.with_suffix(".log").read_text().split() == ["started"] * 2


SHARED_CLUSTER_TESTS = """
import pytest, quorumlog, quorumlog.testing

client, eager = quorumlog.connect(lazy=True), quorumlog.connect()
producer = client.producer()

@pytest.fixture(scope="session")
def quorumlog_cluster():
    with quorumlog.testing.LocalCluster(nodes=1) as cluster:
        yield cluster

@pytest.fixture(scope="session")
def topic(quorumlog_cluster):
    client.topics.create("mails")

def test_first(topic):
    producer.send("mails", "ada").result()

def test_without_the_fixture():
    producer.send("mails", "on purpose").result()

def test_last(quorumlog_client):
    producer.send("mails", "bob").result()
    with quorumlog.connect(lazy=True) as late, late.producer() as other:
        other.send("mails", "eve")
    assert quorumlog_client.offsets("mails") == {0: 3}
"""


@pytest.mark.sweep(quick=0)
def test_lazy_clients_follow_a_fixture_that_the_suite_has_replaced(tmp_path, monkeypatch):
    (tmp_path / "test_app.py").write_text(SHARED_CLUSTER_TESTS)
    with FakeCluster() as real:
        real.create("mails", 1)
        monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", real.bootstrap)
        command = [sys.executable, "-m", "pytest"]
        output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
        assert "3 passed" in output, output
        assert output.count("UserWarning") == 2, "for the client that is not lazy, and the test without the fixture"
        assert real.values("mails") == [b"on purpose"]
