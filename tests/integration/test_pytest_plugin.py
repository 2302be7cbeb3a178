"""The pytest plugin, as a user's test suite sees it."""

import subprocess
import sys
from pathlib import Path

import pytest

import quorumlog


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
    with pytest.raises(quorumlog.UnknownPartition, match="odrers"):
        cluster.kill_leader("odrers")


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


@pytest.mark.slow
def test_a_failed_test_shows_the_logs_and_leaves_no_node(tmp_path):
    (tmp_path / "test_user.py").write_text(USER_TESTS)
    command = [sys.executable, "-m", "pytest", "--strict-markers"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    for expected in ("1 failed, 1 passed", "saw 1 node", "Captured quorumlog node 1"):
        assert expected in output
    assert not Path("/proc", (tmp_path / "pid").read_text()).exists()
