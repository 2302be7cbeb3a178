"""Where a real node's memory goes over time: `python -m dev.bench.memory records|visitors`. Linux with glibc only.

`records` writes and reads one topic, which fills the caches. `visitors` has clients of every protocol come and go under
fresh names, and delete what they made. The nodes have TLS, an audit log, the coordination plane and all telemetry, none
of which `tests/simulation/test_growth.py` runs. They have the smallest `memory_bytes`, so that caches fill early.

A cache levels off, or rises and falls. A leak shows in "malloc used" beyond the memtables, block cache and log tails,
or in Python's blocks.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from unittest.mock import patch

import quorumlog
from dev.bench.memory_loads import Site, records, visitors
from tests.harness.cluster import Cluster
from tests.harness.collector import Collector, get
from tests.harness.ports import free_ports
from tests.harness.waiting import until

LOADS = {"records": records, "visitors": visitors}
ROWS = 20
"""How often a run prints its figures."""
CONTAINERS_SHOWN = 25


def probe(node, number=signal.SIGUSR1):
    """Send a node the signal `number`, and return its report on its memory. memory_probe.py has both signals."""
    answer = node.folder / "memory.json"
    answer.unlink(missing_ok=True)
    node.signal(number)
    until(answer.exists, f"node {node.node_id} reports its memory")
    return json.loads(answer.read_text())


@contextlib.contextmanager
def running_site(nodes):
    """Start a cluster of so many nodes that answer `probe`, with TLS and telemetry. Yields it as a `Site`."""
    cluster = Cluster(nodes, program=("-m", "dev.bench.memory_probe"))
    collector = Collector()
    try:
        pki = cluster.folder / "pki"
        names = [f"--node={node.node_id}=127.0.0.1,localhost" for node in cluster.processes]
        command = [sys.executable, "-m", "quorumlog"]
        subprocess.run([*command, "cert", pki, *names, "--client=admin"], check=True, capture_output=True)
        for node, port in zip(cluster.processes, free_ports(nodes), strict=True):
            node.configure(
                tls=pki / f"node-{node.node_id}",
                peers=[one.peer_address for one in cluster.processes],
                http_address=f"127.0.0.1:{port}",
                audit_log=node.folder / "audit.log",
                memory_bytes=512 << 20,
            )
        with patch.dict(os.environ, OTEL_EXPORTER_OTLP_ENDPOINT=collector.endpoint, OTEL_METRIC_EXPORT_INTERVAL="5000"):
            cluster.start()
        login = {"QUORUMLOG_BOOTSTRAP": cluster.bootstrap, "QUORUMLOG_CLIENT_TLS": str(pki / "client-admin")}
        init = [*command, "cluster", "init", f"--expect={nodes}", "--timeout=120"]
        subprocess.run(init, check=True, env=os.environ | login, stdout=subprocess.DEVNULL)
        with quorumlog.connect(cluster.bootstrap, tls=pki / "client-admin") as admin:
            yield Site(cluster, admin, pki / "client-admin")
    finally:
        cluster.clean_up()
        collector.close()


def soak(site, load, seconds, *, with_census):
    """Run a load, and print node 1's memory at intervals. A *census* counts the items in each of its containers."""
    node = site.cluster.node(1)
    steps = load(site)
    steps_done = 0
    items_at_halfway = Counter()
    print("seconds", "steps", *(f"{name} MB" for name in probe(node)["bytes"]), "Python blocks", sep=" | ")
    began = time.monotonic()
    for row in range(1, ROWS + 1):
        ends = began + seconds * row / ROWS
        for _ in steps:
            steps_done += 1
            if time.monotonic() >= ends:
                break
        get(node.address("http_address"), "/metrics")
        figures = probe(node)
        sizes = (f"{size / 1e6:.1f}" for size in figures["bytes"].values())
        print(round(time.monotonic() - began), steps_done, *sizes, figures["blocks"], sep=" | ", flush=True)
        if with_census and row == ROWS // 2:
            items_at_halfway = Counter(probe(node, signal.SIGUSR2)["items"])
    if with_census:
        print_growth(node, items_at_halfway)


def print_growth(node, items_at_halfway):
    """Take a second census, and print the garbage and the containers that have grown most."""
    last = probe(node, signal.SIGUSR2)
    print("uncollected cycles:", Counter(last["garbage"]).most_common(CONTAINERS_SHOWN))
    print("Python blocks without them:", probe(node)["blocks"])
    grown = Counter(last["items"]) - items_at_halfway
    for holder, count in grown.most_common(CONTAINERS_SHOWN):
        print(f"{holder}: {items_at_halfway[holder]} + {count}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("load", choices=LOADS)
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--census", action="store_true", help="name what grows in the second half; takes 10 MB itself")
    arguments = parser.parse_args()
    with running_site(arguments.nodes) as site:
        soak(site, LOADS[arguments.load], arguments.seconds, with_census=arguments.census)


if __name__ == "__main__":
    main()
