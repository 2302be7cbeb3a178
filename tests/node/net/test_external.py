"""Clients outside the nodes' network. Nothing listens at the addresses that the nodes advertise inside."""

import asyncio

import grpc
import pytest

import quorumlog
from quorumlog.aio.rpc.channels import ERROR_METADATA_KEY
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import AdminStub, GroupsStub, LogStub
from quorumlog.tools.diagnosis.examine import examine, judge
from tests.compat.outside import round_trip
from tests.compat.release import PREVIOUS, Release, in_history
from tests.harness.cluster import Cluster
from tests.harness.ports import free_ports
from tests.harness.waiting import until
from tests.node.security.callers import http_status

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def addresses(count):
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


@pytest.fixture(scope="module")
def cluster():
    cluster = Cluster(bare=True)
    for node in cluster.processes:
        node.inner, node.outer = addresses(2)
        node.configure(client_advertised=node.inner, client_external_address=node.outer)
    with cluster:
        until(lambda: all(one.endpoints for node in cluster.processes for one in node.status().nodes))
        yield cluster


def test_topics_groups_transactions_and_queues_work_from_outside(cluster):
    assert round_trip(cluster.node(1).outer, "orders") == ["0", "1", "2"]
    with quorumlog.connect(cluster.node(2).outer) as client:
        client.queues.create("jobs")
        with client.producer(transactional_id="t") as producer, producer.transaction():
            producer.send("jobs", b"job")
        with client.worker("jobs") as worker:
            assert next(worker).value == b"job"
        assert [one.address for one in client.cluster.status().nodes] == [one.outer for one in cluster.processes]


@pytest.mark.sweep(quick=0)
@pytest.mark.skipif(not in_history(), reason="needs the history: git fetch --unshallow")
def test_the_released_client_works_from_outside(cluster, tmp_path):
    assert Release(tmp_path, PREVIOUS).run("tests.compat.outside", cluster.node(3).outer, "released") == "0 1 2\n"


def test_each_port_redirects_to_its_own_kind(cluster):
    cluster.create_topic("moved")
    leader, controller = cluster.leader_process("moved"), cluster.leader_process("__cluster")
    asked = next(node for node in cluster.processes if node not in (leader, controller))
    for port, kind in (asked.outer, "outer"), (asked.client_address, "inner"):
        with grpc.insecure_channel(port) as channel:
            [part] = LogStub(channel).Fetch(pb.FetchRequest(partitions=[{"topic": "moved"}])).partitions
            with pytest.raises(grpc.RpcError) as failed:
                AdminStub(channel).DrainNode(pb.DrainNodeRequest(node_id=1, end=True))
            whole = pb.Error.FromString(dict(failed.value.trailing_metadata())[ERROR_METADATA_KEY])
            for error in part.error, whole:
                assert error.leader.address == getattr(cluster.node(error.leader.node_id), kind)
                assert error.leader.address in error.message
            found = GroupsStub(channel).FindCoordinator(pb.FindCoordinatorRequest(group="g"))
            assert {found.coordinator.address, *found.replicas} == {getattr(one, kind) for one in cluster.processes}


@pytest.mark.sweep(quick=0)
def test_with_wrong_advertised_addresses_the_console_works_and_clients_name_the_setting(make_cluster, caplog):
    cluster, (inner, outer, wrong, console) = make_cluster(1), addresses(4)
    external = {"client_external_address": outer, "client_external_advertised": wrong}
    cluster.node(1).configure(client_advertised=inner, console_address=console, **external)
    cluster.up().create_topic("orders")
    assert http_status(console, "POST /api/topics/orders/records", body={"value": "x"}) == 200
    assert http_status(console, "GET /api/topics/orders/records?partition=0") == 200
    with quorumlog.connect(outer) as client:
        consumer = client.consumer("orders", group="g")
        until(lambda: consumer.poll(timeout=0.1) == [] and "client_external_advertised" in caplog.text)
    assert "client_external_advertised" in judge(asyncio.run(examine(outer)))[0].fix
