"""Three processes with TLS, as an operator sets them up and keeps them."""

import json
import shutil
from pathlib import Path

import grpc
import pytest

import quorumlog
from quorumlog.common.tls import read_tls
from quorumlog.node.metadata.features import ADVERTISED
from quorumlog.node.peer.service import PROTOCOL_VERSION
from quorumlog.proto import peer_pb2
from quorumlog.proto.peer_pb2_grpc import PeerStub
from tests.harness.cluster import Cluster, MakeCluster
from tests.harness.collector import Scrape
from tests.harness.ports import free_ports
from tests.harness.programs import InProcessProgram, Program
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TAKEN = "reloaded its TLS files"


def deliver(cluster: Cluster, source: Path, target: Path, *names: str) -> None:
    """Copy files over those of all nodes and of the client, and wait until the nodes have taken them."""
    before = [node.output().count(TAKEN) for node in cluster.processes]
    for own in ("node-1", "node-2", "node-3", "client-billing"):
        for name in names:
            shutil.copy(source / own / name, target / own / name)
    for node, count in zip(cluster.processes, before, strict=True):
        until(lambda: node.output().count(TAKEN) > count, f"node {node.node_id} takes {names}")  # noqa: B023


def days_left(pages: list[str]) -> list[int]:
    return [round(left / 86_400) for left in Scrape(*pages).values("quorumlog_tls_certificate_remaining_seconds")]


def test_a_cluster_is_founded_used_and_given_another_authority_while_it_runs(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster, used, new = make_cluster(), tmp_path / "used", tmp_path / "new"
    program = Program(cluster.bootstrap)
    everybody = [*(f"--node={number}=127.0.0.1" for number in (1, 2, 3)), "--client=billing"]
    program.run("cert", used, *everybody)
    program.environment["QUORUMLOG_CLIENT_TLS"] = str(used / "client-billing")
    peers, pages = [one.peer_address for one in cluster.processes], [f"127.0.0.1:{port}" for port in free_ports(3)]
    for node, page in zip(cluster.processes, pages, strict=True):
        node.configure(tls=used / f"node-{node.node_id}", peers=peers, http_address=page)
    with program.running("cluster", "init", "--expect", 3, "--output", "json", "--timeout", 60) as job:
        assert job.stderr is not None
        assert "waiting: " in job.stderr.readline(), "a start-up job may be there before the nodes"
        cluster.start()
        founded = json.loads(job.communicate()[0])
    assert (founded["nodes"], founded["founded_before"]) == ([1, 2, 3], False)

    with quorumlog.connect(cluster.bootstrap, tls=used / "client-billing") as client, client.producer() as producer:
        sent: list[bytes] = []

        def send(value: bytes) -> None:
            producer.send("orders", value).result()
            sent.append(value)

        client.topics.create("orders", partitions=1, replicas=3)
        send(b"under the first authority")
        assert "orders" in program.run("top", "--once", "--interval", 0.1).stdout

        client.queues.create("jobs", topic="orders")
        with client.worker("jobs") as worker:
            next(worker).reject()
            until(lambda: client.queues.redrive("jobs"), "the dead letter is redriven")
            assert next(worker).value == sent[0]
        assert client.cancel(producer.send("orders", b"never", delay="1h").result().handle)

        program.run("cert", new)
        only_new = (new / "authority/ca.crt").read_bytes()
        (new / "authority/ca.crt").write_bytes(only_new + (used / "authority/ca.crt").read_bytes())
        program.run("cert", new, *everybody, "--days", 90)
        deliver(cluster, new, used, "ca.crt")
        send(b"both are believed")
        assert days_left(pages) == [365] * 3
        deliver(cluster, new, used, "tls.key", "tls.crt")
        send(b"all have certificates of the second")
        assert days_left(pages) == [90] * 3
        for path in new.glob("*/ca.crt"):
            path.write_bytes(only_new)
        deliver(cluster, new, used, "ca.crt")
        send(b"the first is believed no more")

        # Only new connections show what was taken: node 1 and the client have never been started again.
        cluster.node(2).kill()
        cluster.node(2).start()
        cluster.node(3).kill()
        send(b"by nodes 1 and 2")
        until(lambda: not client.cluster.status().nodes[1].error, "node 2 has caught up")
        cluster.node(3).start()
        cluster.node(1).kill()
        send(b"by nodes 2 and 3")

    assert program.lines("consume", "orders", "-g", "billing", "-n", len(sent)) == [one.decode() for one in sent]
    assert program.json("cluster", "init", "--expect", 3) == founded | {"founded_before": True}


def test_a_removed_node_is_no_peer_until_it_is_replaced_under_its_id(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster, pki = make_cluster(nodes=2), tmp_path / "pki"
    first, second = cluster.processes
    program = InProcessProgram(first.client_address)
    program.run("cert", pki, "--node=1=127.0.0.1", "--node=2=127.0.0.1", "--client=admin")
    program.environment["QUORUMLOG_CLIENT_TLS"] = str(pki / "client-admin")
    for node in cluster.processes:
        node.configure(tls=pki / f"node-{node.node_id}", peers=[node.peer_address])
    cluster.start()
    program.run("cluster", "init", "--expect", 1, "--timeout", 60)

    def add(starts: int) -> None:
        until(lambda: second.output().count("is uninitialized: run") == starts, "node 2 listens")
        program.run("cluster", "add", second.peer_address)

    add(1)
    program.run("cluster", "drain", 2)
    program.run("cluster", "remove", 2)
    second.kill()

    files = read_tls(pki / "node-2")
    credentials = grpc.ssl_channel_credentials(files.authorities, files.key, files.certificate)
    with grpc.secure_channel(first.peer_address, credentials) as channel:
        hello = peer_pb2.Hello(protocol_version=PROTOCOL_VERSION, features=ADVERTISED, node_id=2, to_node_id=1)
        hello.cluster_id = PeerStub(channel).Identify(peer_pb2.IdentifyRequest()).cluster_id
        hello.member_at_version = 10**9
        (answer,) = PeerStub(channel).Stream(iter([peer_pb2.Frame(hello=hello)]))
    assert "node 2 was removed" in answer.refusal.message

    shutil.rmtree(second.data)
    second.start()
    add(2)
    with quorumlog.connect(first.client_address, tls=pki / "client-admin") as client, client.producer() as producer:
        client.topics.create("both", replicas=2)
        assert producer.send("both", b"needs node 2").result().offset == 0
