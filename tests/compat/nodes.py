"""Sets up nodes of any version."""

import fcntl
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import quorumlog
from tests.compat.release import HERE, RELEASES
from tests.compat.sample_data import LOGIN
from tests.compat.sample_part import SLOW_POLL
from tests.harness.ports import free_ports
from tests.harness.waiting import until

RECORDED = HERE / "recorded"
# Recorded groups must not expire as the recording gets older.
SETTINGS = {"group_retention_seconds": 1_000_000_000, "retention_check_seconds": 0.2}
USUAL_TICKS = {"tick_seconds": 0.1}
"""For three nodes with samples. Their hundreds of partitions cost CPU time with each tick and each election."""
THREE_NODES = ("0.7", "0.1", "0.3", "0.6", "0.7-from-0.1", "0.7-from-0.3", "0.8", "0.8-from-0.7")
"""The recordings of whole clusters; append to it.

In `Y-from-X`, release Y has run a cluster that release X had created, without raising its level.
"""
WITH_SAMPLES = ("0.7", "0.8")
"""Those of THREE_NODES that hold sample_data.py. The others hold sample_replicas.py."""
SAMPLE_LISTENERS = ("kafka", "amqp", "mqtt", "schema_registry")
"""Those that sample_data.py needs."""
LAKE = Path("/tmp/quorumlog-test-lake")
"""The place of a recorded archive with an Iceberg table, which holds absolute paths."""


def listen(node, listeners, **settings):
    """Turn on just these listeners. Each keeps its address, in `node.addresses`, across restarts."""
    known = vars(node).setdefault("addresses", {"client": node.client_address})
    for name in listeners:
        known.setdefault(name, f"127.0.0.1:{free_ports(1)[0]}")
    node.configure(**SETTINGS, **settings, **{f"{name}_address": known[name] for name in listeners})


def unpack(kind, version, folder):
    subprocess.run(["tar", "-xf", RECORDED / f"{kind}-{version}.tar.gz"], cwd=folder, check=True)
    return folder / kind


def start_on_recorded_data(node, version):
    """Start a single node on the data folder of a release up to 0.6, and migrate it."""
    unpack("data", version, node.folder)
    listen(node, RELEASES[version].listeners, migrate=True)
    start_with_login(node)


def start_with_login(node):
    """Start a single node and wait until it serves. `Cluster.until_ready` cannot ask once permissions are on."""

    def serves():
        assert node.process.poll() is None, node.output()
        try:
            with quorumlog.connect(node.client_address, timeout=1, **LOGIN) as client:
                client.groups.list(timeout=1)
        except quorumlog.ConnectionFailed, quorumlog.TimedOut, quorumlog.Retriable:
            return False
        return True

    node.start()
    until(serves, "the node serves")


def until_all_are_members(client):
    until(lambda: all(node.state == "member" for node in client.cluster.status().nodes), "all nodes are up", SLOW_POLL)


@contextmanager
def at_the_lake():
    """Reserve LAKE, which does not exist yet, and delete it afterwards."""
    with LAKE.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(LAKE, ignore_errors=True)
        try:
            yield
        finally:
            shutil.rmtree(LAKE, ignore_errors=True)


@contextmanager
def at_recorded_addresses(cluster, name):
    """Give the nodes the peer addresses of the recording `name`, which its metadata holds. Only one user has them."""
    network = f"127.0.{100 + THREE_NODES.index(name)}"
    with Path(tempfile.gettempdir(), f"quorumlog-test-{network}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for node in cluster.processes:
            node.peer_address = f"{network}.{node.node_id}:7171"
            listen(node, ())
        try:
            yield
        finally:
            for node in cluster.processes:
                node.clean_up()


@contextmanager
def on_recorded_cluster(cluster, name):
    """Give three stopped nodes the data folders of the recording `name`."""
    with at_recorded_addresses(cluster, name):
        recorded = unpack("cluster", name, cluster.folder)
        for node in cluster.processes:
            (recorded / f"node-{node.node_id}").rename(node.data)
        yield
