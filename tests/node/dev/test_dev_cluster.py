"""Programs that start a cluster of their own leave nothing behind, however they end."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import quorumlog
from quorumlog.testing.cluster import DevCluster, DevClusterFailed
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SECONDS = 60.0


@pytest.fixture(autouse=True)
def temporary_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where temporary folders are made, here and in processes started from here."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return tmp_path


def processes_of(folder: Path) -> list[int]:
    """The processes that name something in `folder` on their command line."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            try:
                named = str(folder).encode() in (entry / "cmdline").read_bytes()
            except OSError:
                continue  # it has ended
            if named:
                found.append(int(entry.name))
    return found


def test_a_node_is_killed_and_gone_where_python_has_no_pidfd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """So it is on macOS, and with the Python of conda."""
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    with DevCluster(1) as cluster:
        for _ in ("as dev has started it", "as it was started again"):
            cluster.kill(1)
            assert not Path(f"/proc/{cluster.nodes[1].pid}").exists()
            cluster.start_again(1)
    assert processes_of(tmp_path) == []


@pytest.mark.sweep(quick=0)
def test_a_kill_of_which_dev_does_not_tell_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with DevCluster(1) as cluster, monkeypatch.context() as deaf:
        deaf.setattr(cluster, "_hear", lambda line: None)
        deaf.setattr("quorumlog.testing.cluster.STOP_SECONDS", 0.0)
        with pytest.raises(DevClusterFailed, match=r"quorumlog dev did not report .* that node 1 exited"):
            cluster.kill(1)


def test_a_cluster_serves_and_is_gone_afterwards(tmp_path: Path) -> None:
    with DevCluster(1) as cluster:
        assert [node.pid for node in cluster.nodes.values()] != []
        assert set(processes_of(tmp_path)) >= {node.pid for node in cluster.nodes.values()}
        assert cluster.nodes[1].config.is_file()
        with quorumlog.connect(cluster.bootstrap) as client:
            assert client.topics.list() == []
    assert processes_of(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.sweep(quick=0)
def test_a_cluster_stops_when_a_node_was_killed(tmp_path: Path) -> None:
    with DevCluster(1) as cluster:
        cluster.keep_folder = True
        os.kill(cluster.nodes[1].pid, signal.SIGKILL)
    assert processes_of(tmp_path) == []
    assert cluster.data.is_dir(), "kept, because somebody wants to look at it"


def test_a_cluster_that_does_not_come_up_says_why(tmp_path: Path) -> None:
    with (
        pytest.raises(DevClusterFailed, match=r"quorumlog dev ended: .*--nodes 99") as caught,
        DevCluster(99),
    ):
        pytest.fail("it has come up")
    assert "pip install '.[node]' in a clone of quorumlog" in caught.value.hint
    assert list(tmp_path.iterdir()) == []


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP], ids=lambda number: number.name)
def test_a_bench_that_is_ended_leaves_no_nodes(number: signal.Signals, tmp_path: Path) -> None:
    bench = subprocess.Popen(
        [sys.executable, "-m", "quorumlog", "bench", "latency", "--seconds", "600", "-p", "1"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        until(lambda: len(list(tmp_path.glob("*/data/node-*/node.pid"))) == 3, "its nodes run")
        bench.send_signal(number)
        out, err = bench.communicate(timeout=SECONDS)
    finally:
        bench.kill()
        bench.wait()
    assert (bench.returncode, out, err) == (130, "", "")
    until(lambda: not processes_of(tmp_path), "no process is left")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "words", ["failover --kills 2", "failover --kills 2 --fault pause", "restart --restarts 2 --rate 500 -p 3"]
)
@pytest.mark.sweep(quick=0)
def test_a_bench_of_failovers_loses_nothing_and_leaves_nothing_behind(words: str, tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "quorumlog", "bench", *words.split(), "--output", "json"],
        capture_output=True,
        text=True,
        timeout=4 * SECONDS,
        check=True,
    )
    figures = json.loads(done.stdout)
    assert (figures.get("kills") or figures["restarts"], figures["lost"], figures["duplicated"]) == (2, 0, 0)
    assert 0 < figures["stall_p50_ms"] <= figures["stall_p99_ms"] == figures["stall_max_ms"]
    assert figures["acknowledged"] > 2
    assert processes_of(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.sweep(quick=0)
def test_a_bench_of_flipped_bits_ends_whole_and_leaves_nothing_behind(tmp_path: Path) -> None:
    words = ["bench", "healing", "--harm", "flip", "--megabytes", "40", "--output", "json"]
    done = subprocess.run(
        [sys.executable, "-m", "quorumlog", *words], capture_output=True, timeout=4 * SECONDS, check=True
    )
    assert json.loads(done.stdout)["harm"] == "flip"
    assert processes_of(tmp_path) == []
    assert list(tmp_path.iterdir()) == []
