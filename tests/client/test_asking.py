"""Whom a client asks first, by what the nodes have told it."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.managing.cluster_admin import ClusterAdmin
from quorumlog.proto import client_pb2 as pb
from quorumlog.waiting import Wait


class Electing:
    """Three nodes that know of no leader at all; node 3 is down, as the others say."""

    def __init__(self, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self.asked: list[str] = []
        self.slow = False
        self.answered_late = asyncio.Event()
        monkeypatch.setattr(cluster.pool, "get", self._connect)

    async def _connect(self, address: str, timeout: float) -> object:
        self.asked.append(address)
        return SimpleNamespace(address=address, nodes=None, log=SimpleNamespace(Metadata=self._answer))

    async def _answer(self, request: pb.MetadataRequest, timeout: float) -> pb.MetadataResponse:
        if self.slow:
            await asyncio.sleep(0.01)
            self.answered_late.set()
        nodes = [pb.NodeInfo(node_id=n, address=f"node-{n}:1", up=n != 3) for n in (1, 2, 3)]
        topics = [pb.TopicMetadata(name=name, partitions=[pb.PartitionMetadata()]) for name in request.topics]
        return pb.MetadataResponse(nodes=nodes, topics=topics)


def asked_in_an_election(monkeypatch: pytest.MonkeyPatch, leaderless_seconds: float) -> set[str]:
    async def main() -> set[str]:
        cluster = Cluster(["node-1:1", "stranger:1"], "test", random.Random(1))
        nodes = Electing(cluster, monkeypatch)
        await cluster.connect(20.0)
        for _ in range(8):
            await cluster.refresh(["orders"], 20.0)
        await cluster.close()
        return set(nodes.asked)

    monkeypatch.setattr("quorumlog.aio.cluster.LEADERLESS_SECONDS", leaderless_seconds)
    return asyncio.run(main())


def test_in_an_election_no_time_is_spent_on_a_node_that_a_majority_calls_down(monkeypatch: pytest.MonkeyPatch) -> None:
    assert asked_in_an_election(monkeypatch, 3600.0) == {"node-1:1", "node-2:1"}


def test_when_it_lasts_every_member_is_asked_and_nobody_else(monkeypatch: pytest.MonkeyPatch) -> None:
    assert asked_in_an_election(monkeypatch, 0.0) == {"node-1:1", "node-2:1", "node-3:1"}


def test_a_client_that_only_keeps_up_does_not_say_that_it_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[Wait] = []

    async def main() -> None:
        cluster = Cluster(["node-1:1"], "test", random.Random(1), told.append)
        nodes = Electing(cluster, monkeypatch)
        await cluster.connect(20.0)
        nodes.slow = True
        await nodes.answered_late.wait()
        await cluster.close()

    monkeypatch.setattr("quorumlog.aio.cluster.KEEP_UP_SECONDS", 0.0)
    monkeypatch.setattr("quorumlog.aio.rpc.requests.SLOW_SECONDS", 0.0)
    asyncio.run(main())
    assert not told


def test_a_wiped_node_without_metadata_does_not_make_the_cluster_look_empty(monkeypatch):
    nodes = [pb.NodeInfo(node_id=n, address=f"node-{n}:1", up=True) for n in (1, 2)]

    async def connect(address, timeout):
        async def metadata(request, timeout):
            if address == "node-1:1":
                return pb.MetadataResponse()
            return pb.MetadataResponse(cluster_id=b"c" * 16, nodes=nodes, topics=[pb.TopicMetadata(name="orders")])

        async def status(request, timeout):
            return pb.StatusResponse()

        log, admin = SimpleNamespace(Metadata=metadata), SimpleNamespace(Status=status)
        return SimpleNamespace(address=address, nodes=None, log=log, admin=admin)

    async def main():
        cluster = Cluster(["node-1:1", "node-2:1"], "test", random.Random(1))
        monkeypatch.setattr(cluster.pool, "get", connect)
        assert [node.node_id for node in (await ClusterAdmin(cluster).status()).nodes] == [1, 2]
        assert [topic.name for topic in (await cluster.list_topics(20.0))[1]] == ["orders"]
        await cluster.close()

    asyncio.run(main())
