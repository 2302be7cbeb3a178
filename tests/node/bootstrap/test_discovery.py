"""How nodes on separate machines find each other, and what is said when they cannot."""

import asyncio
import shutil
import socket
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from quorumlog.node.bootstrap.discovery import founders_in
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2, peer_pb2
from quorumlog.tools.diagnosis.examine import examine, judge
from tests.harness.ports import free_ports
from tests.node.starting import deciding, found
from tests.node.tls.findings import finding_of
from tests.node.tls.pki import Pki, running

ME = internal_pb2.NodeDescriptor(node_id=1, incarnation=b"1", peer_address="a:1")
CLOSED = "127.0.0.1:1"


def waits(node_id: int, incarnation: bytes = b"1", advertised: str = "a:1") -> peer_pb2.IdentifyResponse:
    return peer_pb2.IdentifyResponse(node_id=node_id, incarnation=incarnation, peer_address=advertised)


def test_a_node_that_answers_at_two_addresses_is_one() -> None:
    founders = founders_in({"x:1": waits(1), "b:1": waits(2), "c:1": waits(2)}, ME, 2)
    assert founders == [pb.FoundingNode(node_id=1, address="a:1"), pb.FoundingNode(node_id=2, address="b:1")]


@pytest.mark.parametrize(
    ("third", "expected", "code", "said"),
    [
        ("no answer", 3, pb.NOT_YET_AVAILABLE, "sees 2 uninitialized: node 1 at a:1, node 2 at b:1; c:1: no answer"),
        ("no answer", 2, pb.NOT_YET_AVAILABLE, "c:1: no answer"),  # it may be a member of a cluster that there is
        (waits(2, advertised="clone:1"), 2, pb.INVALID_REQUEST, "two nodes have node_id = 2"),
        (waits(3), 2, pb.INVALID_REQUEST, "2 nodes are expected, and node 1 sees 3"),
        (waits(2, b"other"), 2, pb.INVALID_REQUEST, "two nodes have node_id = 2: one at b:1, and one at c:1"),
        (peer_pb2.IdentifyResponse(node_id=3, cluster_id=b"\1"), 2, pb.ALREADY_FOUNDED, "c:1 belongs to cluster 01"),
    ],
)
def test_no_cluster_is_founded_of_other_nodes_than_expected(
    third: peer_pb2.IdentifyResponse | str, expected: int, code: int, said: str
) -> None:
    error = founders_in({"b:1": waits(2), "c:1": third}, ME, expected)
    assert isinstance(error, pb.Error)
    assert error.code == code
    assert said in error.message


@pytest.mark.slow
def test_nodes_are_found_by_one_name_once_it_has_them_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    registered: list[tuple[str, int]] = []
    pki, request = Pki(tmp_path / "pki"), pb.InitClusterRequest(expected_nodes=3)

    real = socket.getaddrinfo

    def resolve(host: str, *rest: Any) -> list[Any]:
        if host == "127.0.0.1":
            return real(host, *rest)
        assert host == "nodes.example.org"
        if len(registered) < 2:
            raise socket.gaierror
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", address) for address in registered]

    async def story() -> None:
        async with AsyncExitStack() as stack:
            for number in (1, 2, 3):
                peers = ("nodes.example.org:7170",)
                starting = running(
                    number, tmp_path / str(number), tls=pki.node(number), peers=peers, stop_timeout_seconds=0
                )
                node = await stack.enter_async_context(starting)
                registered.append(("127.0.0.1", int(node.identify().peer_address.rpartition(":")[2])))
                answer = await node.init_cluster(request)
                assert answer.error.retriable == (number < 3)
                assert ("nodes.example.org:7170: its name cannot be resolved" in answer.error.message) == (number == 1)
            assert answer.voters == [1, 2, 3], answer.error
            assert (await node.init_cluster(request)).error.code == pb.ALREADY_FOUNDED

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    asyncio.run(story())


def test_a_node_that_would_not_be_found_where_it_says_is_not_taken_in(tmp_path: Path) -> None:
    async def story() -> None:
        async with running(1, tmp_path / "1") as node:
            await found(node)
            await deciding(node)
            address = f"127.0.0.1:{free_ports(1)[0]}"
            async with running(2, tmp_path / "2", peer_address=address, peer_advertised=CLOSED):
                error = (await node.add_node(pb.AddNodeRequest(address=address, max_wait_ms=1000))).error
            assert f"node 2 is unreachable at {CLOSED}, which it advertises: connection refused" in error.message
            assert "peer_advertised" in error.hint

    asyncio.run(story())


def test_a_node_founds_no_cluster_in_which_it_would_not_be_found_itself(tmp_path: Path) -> None:
    async def story() -> None:
        async with running(2, tmp_path / "2") as other:
            elsewhere = other.identify().peer_address
            async with running(1, tmp_path / "1", peer_advertised=elsewhere) as node:
                nodes = [pb.FoundingNode(node_id=number, address=elsewhere) for number in (1, 2)]
                error = (await node.init_cluster(pb.InitClusterRequest(nodes=nodes))).error
                assert f"node 1 is unreachable at {elsewhere}, which it advertises: another node" in error.message
                assert node.broker is None

    asyncio.run(story())


@pytest.mark.slow
def test_a_member_that_advertises_what_nobody_reaches_is_named(tmp_path: Path) -> None:
    async def story() -> None:
        async with running(1, tmp_path / "1", stop_timeout_seconds=0) as node:
            async with running(2, tmp_path / "2", stop_timeout_seconds=0) as peer:
                await found(node, peer)
            async with running(2, tmp_path / "2", peer_advertised=CLOSED, stop_timeout_seconds=0):
                finding = await finding_of(node, f"node 1 receives its messages, but cannot connect to it at {CLOSED}")
                assert finding.subject == "node 2"
                assert "peer_advertised" in finding.fix

    asyncio.run(story())


@pytest.mark.slow
def test_doctor_tries_where_clients_are_sent_and_tells_nodes_of_one_id_apart(tmp_path: Path) -> None:
    async def story() -> None:
        address = f"127.0.0.1:{free_ports(1)[0]}"
        async with running(1, tmp_path / "1"):
            pass
        shutil.copytree(tmp_path / "1", tmp_path / "twin")
        async with (
            running(1, tmp_path / "1", client_address=address, client_advertised=CLOSED) as node,
            running(1, tmp_path / "twin") as twin,
        ):
            await found(node)
            broker = await deciding(node)
            while not broker.catalogue.nodes:  # noqa: ASYNC110 - nothing else tells it
                await asyncio.sleep(0.01)
            worst = judge(await examine(address))[0]
            assert worst.message.startswith(f"it answers at {address}, but clients are sent to {CLOSED}")
            assert "client_advertised" in worst.fix
            told = [one.message for one in judge(await examine([address, twin.identify().client_address]))]
            assert any(message.startswith("2 nodes have this node_id") for message in told), told

    asyncio.run(story())
