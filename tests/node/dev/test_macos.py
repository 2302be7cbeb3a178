"""`quorumlog dev` with the system calls of macOS, simulated on Linux."""

import pytest

import quorumlog
from quorumlog.node.storage.datadir.database import DATABASE_NAME
from quorumlog.node.storage.datadir.votes import VOTES_NAME
from quorumlog.testing.cluster import DevCluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]

MACOS = """
import fcntl, os, pathlib, socket, sys

del os.fdatasync, os.sched_getaffinity, socket.TCP_INFO
os.process_cpu_count = os.cpu_count
fcntl.F_FULLFSYNC = 51

def control(descriptor, command, *more, real=fcntl.fcntl):
    if command != fcntl.F_FULLFSYNC:
        return real(descriptor, command, *more)
    os.fsync(descriptor)
    with open(pathlib.Path(__file__).with_name("synced"), "a") as log:
        print(os.path.basename(os.readlink(f"/proc/self/fd/{descriptor}")), file=log)

def hide_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(arguments[0])

fcntl.fcntl = control
os.access = lambda path, *more, real=os.access: not str(path).startswith("/proc") and real(path, *more)
sys.addaudithook(hide_proc)
"""


def test_dev_runs_and_flushes_the_drive_cache(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(MACOS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with DevCluster(nodes=1) as cluster, quorumlog.connect(cluster.bootstrap) as client:
        client.topics.create("t", partitions=1)
        with client.producer() as producer:
            assert producer.send("t", b"v").result().offset == 0
    assert {DATABASE_NAME, VOTES_NAME} <= set((tmp_path / "synced").read_text().split())
