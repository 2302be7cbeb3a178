"""A node with 512 MiB serves producers and a group while `hostile_client.py` is at it. `make hostile` takes longer."""

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import grpc
import pytest

import quorumlog
from quorumlog.proto import client_pb2 as pb
from tests.harness.cluster import Cluster, MakeCluster
from tests.harness.node import COMMAND
from tests.harness.ports import free_ports
from tests.harness.stream import Stream, check_everywhere
from tests.harness.waiting import until
from tests.node.net import hostile_client
from tests.node.net.memory_limit import limited, peak_bytes

MEMORY_BYTES = 512 << 20
LONG = "QUORUMLOG_HOSTILE_LONG" in os.environ
EACH_SECONDS, ALL_SECONDS = (4, 60) if LONG else (1.5, 8)
ALWAYS_ALONE = ("unfinished-messages", "pipelined-produce", "unread-fetches", "unread-subscriptions")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"),
    pytest.mark.timeout(900),
]


@contextmanager
def consuming(own_cluster: Cluster) -> Iterator[dict[int, bytes | None]]:
    """What a member of a group has read, by offset."""
    read: dict[int, bytes | None] = {}
    stopping = threading.Event()

    def run() -> None:
        with quorumlog.connect(own_cluster.bootstrap) as client, client.consumer("legal", group="legal") as consumer:
            while not stopping.is_set():
                read.update((record.offset, record.value) for record in consumer.poll(timeout=0.1))

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run)
        try:
            yield read
        finally:
            stopping.set()
            running.result()


def first_node_leads(cluster: Cluster) -> bool:
    """Have it lead; it hands over when it lags."""
    others = {
        topic: node
        for topic in (*hostile_client.TOPICS, "legal")
        if (node := cluster.leader_process(topic)).node_id > 1
    }
    for topic, node in others.items():
        with suppress(grpc.RpcError):
            node.admin.TransferLeadership(pb.TransferLeadershipRequest(topic=topic, to_node_id=1), timeout=10)
    return not others


def all_nodes_hold(cluster, acks):
    """For some seconds after a flood a node closes new connections or cancels calls, and plain stubs do not retry."""
    try:
        check_everywhere(cluster, "legal", 1, acks)
    except grpc.RpcError as error:
        if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED):
            raise
        return False
    return True


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("nodes", [1, 3] if LONG else [1])
def test_a_node_stays_within_its_memory_and_loses_nothing(make_cluster: MakeCluster, nodes: int) -> None:
    cluster = make_cluster(nodes=nodes, settings={"tick_seconds": 0.1}, program=COMMAND)
    node, http_address = cluster.node(1), f"127.0.0.1:{free_ports(1)[0]}"
    node.configure(memory_bytes=MEMORY_BYTES, http_address=http_address, tick_seconds=0.1)
    ports = [address.rpartition(":")[2] for address in (node.client_address, node.peer_address, http_address)]
    cluster.start()
    with ExitStack() as stack:
        print("\nunder a cgroup:", stack.enter_context(limited(node.pid, MEMORY_BYTES)))
        command, pipe = [sys.executable, "-m", hostile_client.__name__, *ports], subprocess.PIPE
        hostile = stack.enter_context(
            subprocess.Popen(command, cwd=Path(__file__).parents[3], stdin=pipe, stdout=pipe, text=True)
        )
        assert hostile.stdout is not None
        cluster.initialize()
        cluster.until_ready()
        for topic in (*hostile_client.TOPICS, "legal"):
            cluster.create_topic(topic)
        until(lambda: first_node_leads(cluster), "node 1 leads")
        hostile_client.prepare(node.log)
        names = hostile.stdout.readline().split()
        rounds = {name: (EACH_SECONDS, name) for name in (names if LONG else ALWAYS_ALONE)}
        read = stack.enter_context(consuming(cluster))
        with Stream(cluster, "legal", 1) as stream:
            until(lambda: read, "the group reads")
            served = []
            for name, order in {**rounds, "all at once": (ALL_SECONDS, *names)}.items():
                until(lambda: first_node_leads(cluster), "node 1 leads")
                before = len(stream.acks), len(read)
                print(*order, file=hostile.stdin, flush=True)
                assert hostile.stdout.readline() == "done\n"
                written, consumed = len(stream.acks) - before[0], len(read) - before[1]
                served.append(written > 0 and consumed > 0)
                assert node.process is not None
                assert node.process.poll() is None, f"{name} has ended the node"
                stream.until_more(10)
                until(partial(read.get, stream.acks[-1].offset), "the group catches up")
                peak = peak_bytes(node.pid)
                print(f"{name:32}{peak >> 20:4} MiB, meanwhile {written:6} written and {consumed:6} read")
                assert peak < MEMORY_BYTES, name
        print(f"the longest wait for an acknowledgement: {stream.longest_stall_seconds:.1f} s")
        # Not all: a flood of fetches keeps others from fetching for as long as it lasts.
        assert sum(served) >= len(served) * (0.8 if LONG else 0.4), served
        until(lambda: len(read) == len(stream.acks), "the group has read everything")
        assert read == {ack.offset: f"{ack.producer}-{ack.number}".encode() for ack in stream.acks}
        until(node.status, "node 1 answers")
        until(lambda: all_nodes_hold(cluster, stream.acks), "every node is read")
    assert "in requests or unread responses; stop that client, or raise memory_bytes" in node.output()
    assert "Traceback" not in node.output()
