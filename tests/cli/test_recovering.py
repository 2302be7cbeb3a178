"""Recovering a partition by hand: refused while anybody leads it, whoever is asked to go on alone."""

import asyncio
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any, NamedTuple, cast
from unittest.mock import AsyncMock, MagicMock

import pytest

from quorumlog.aio.cluster import Call, Cluster
from quorumlog.aio.managing import cluster_admin
from quorumlog.aio.managing.cluster_admin import ClusterAdmin
from quorumlog.cli.commands import members
from quorumlog.cli.main import main
from quorumlog.descriptions import Recovery
from quorumlog.errors import InvalidRequest, NotYetAvailable, TimedOut
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import TopicPartition


class Replica(NamedTuple):
    role: str
    topic: str = "orders"
    partition: int = 0
    group_id: int = 20
    wanted: tuple[int, ...] = (1, 2, 3)
    counting: bool = True
    leader_epoch: int = 1
    last_index: int = 5
    last_term: int = 1
    damaged_entries: int = 0
    voters: tuple[int, ...] = (1, 2, 3)
    outgoing: tuple[int, ...] = ()


class Node(NamedTuple):
    node_id: int
    replicas: tuple[Replica, ...]
    address: str = ""
    reachable: bool = True
    error: str = ""
    heard_lately: tuple[int, ...] = ()
    state: str = "member"


def test_a_node_that_is_cut_off_from_the_leader_does_not_go_on_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    async def status(self: ClusterAdmin, **_: Any) -> Any:
        return SimpleNamespace(
            nodes=[Node(1, (Replica("leader"),)), Node(2, (Replica("follower"),)), Node(3, (Replica("follower"),))]
        )

    monkeypatch.setattr(ClusterAdmin, "status", status)
    admin = ClusterAdmin(cast("Cluster", None))  # nobody is asked
    with pytest.raises(InvalidRequest, match=r"orders\[0\] is led by node 1: there is nothing to recover \(.*doctor"):
        asyncio.run(admin.recover("orders", 0, from_node=3, accept_loss=True))


def test_a_forgotten_topic_of_the_same_name_is_not_in_the_way(monkeypatch: pytest.MonkeyPatch) -> None:
    forgotten = Replica("leader", group_id=19, wanted=(), last_index=99)
    without_catalogue = Replica("follower", wanted=(), last_index=6)
    admin = admin_of(monkeypatch, Node(1, (forgotten,)), Node(2, (Replica("follower"),)), Node(3, (without_catalogue,)))
    assert asyncio.run(admin.recover("orders", 0)).from_node == 3


def test_a_deleted_topic_that_a_node_has_not_heard_of_does_not_stand_for_its_successor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    deleted = Replica("follower", group_id=19, last_index=99)
    admin = admin_of(monkeypatch, Node(1, (deleted,)), Node(2, (Replica("follower"),)))
    assert asyncio.run(admin.recover("orders", 0)).from_node == 2
    assert TopicPartition("orders", 0) in asyncio.run(admin.recover_all())


def admin_of(monkeypatch: pytest.MonkeyPatch, *nodes: Node) -> ClusterAdmin:
    """Whose cluster has these nodes, each of which is ready to go on alone."""

    async def status(self: ClusterAdmin, **_: Any) -> Any:
        return SimpleNamespace(nodes=[node._replace(address=str(node.node_id)) for node in nodes])

    async def ask(address: str, *_: object) -> pb.RecoverResponse:
        return pb.RecoverResponse(from_node_id=int(address))

    monkeypatch.setattr(ClusterAdmin, "status", status)
    return ClusterAdmin(
        cast("Cluster", SimpleNamespace(ask=ask, ask_anyone=AsyncMock(return_value=pb.MetadataResponse())))
    )


@pytest.mark.parametrize(
    ("worse", "better"),
    [
        pytest.param({}, {"counting": False, "last_index": 900}, id="further, though in repair"),
        pytest.param({"leader_epoch": 2}, {"last_index": 900}, id="further, though it has missed an election"),
        pytest.param({"last_index": 900}, {"last_term": 2}, id="of a later leader"),
        pytest.param({"counting": False}, {}, id="as far, and whole"),
        pytest.param({"counting": False, "damaged_entries": 4}, {"counting": False}, id="as far, and not in shreds"),
        pytest.param({"last_index": 0}, {"counting": False, "damaged_entries": 1}, id="damaged, not whole and empty"),
        pytest.param(
            {"counting": False, "last_index": 0}, {"counting": False, "damaged_entries": 1}, id="damaged, not empty"
        ),
    ],
)
def test_the_replica_whose_log_reaches_furthest_is_chosen(
    monkeypatch: pytest.MonkeyPatch, worse: dict[str, Any], better: dict[str, Any]
) -> None:
    admin = admin_of(monkeypatch, Node(1, (Replica("follower", **worse),)), Node(2, (Replica("follower", **better),)))
    assert asyncio.run(admin.recover("orders", 0)).from_node == 2


@pytest.mark.parametrize(
    ("first", "second", "outcome"),
    [
        pytest.param({}, {}, None, id="an election is under way"),
        pytest.param({}, {"counting": False}, Recovery, id="one has forgotten"),
        pytest.param({}, {"voters": (2, 3, 4), "last_index": 6}, Recovery, id="one does not vote any more"),
        pytest.param({"outgoing": (1, 3, 4)}, {"last_index": 4}, Recovery, id="those who voted before are gone"),
        pytest.param({"voters": (1,), "last_term": 1 << 20}, {"counting": False}, None, id="recovered before"),
        pytest.param({"wanted": ()}, {"wanted": (), "counting": False}, None, id="of a forgotten topic"),
        pytest.param({"role": "leader"}, {"counting": False}, InvalidRequest, id="led with nodes out of reach"),
        pytest.param({"last_index": 0}, {"last_index": 0, "counting": False}, InvalidRequest, id="empty"),
        pytest.param({"damaged_entries": 1}, {"last_index": 4}, NotYetAvailable, id="a damaged one keeps all out"),
        pytest.param({"damaged_entries": 1}, {"damaged_entries": 1}, NotYetAvailable, id="both are damaged"),
        pytest.param({"damaged_entries": 1}, {"last_index": 4, "role": "leader"}, None, id="damaged, and led"),
        pytest.param({"damaged_entries": 1, "role": "leader", "voters": (1,)}, {"last_index": 4}, None, id="leading"),
    ],
)
def test_of_all_partitions_those_are_recovered_that_lack_a_majority_and_have_something(
    monkeypatch: pytest.MonkeyPatch, first: dict[str, Any], second: dict[str, Any], outcome: type | None
) -> None:
    cluster, orders = Replica("follower", topic="__cluster"), Replica("follower")
    admin = admin_of(
        monkeypatch, Node(1, (cluster, orders._replace(**first))), Node(2, (cluster, orders._replace(**second)))
    )
    outcomes = {place: type(one) for place, one in asyncio.run(admin.recover_all(accept_loss=True)).items()}
    assert outcomes == ({TopicPartition("orders", 0): outcome} if outcome else {})


@pytest.mark.parametrize(
    "others",
    [
        pytest.param([{"damaged_entries": 1}, {"last_index": 0}], id="one damaged elsewhere, one empty"),
        pytest.param([{"last_index": 4}, {"counting": False}], id="one behind, one in repair"),
    ],
)
def test_a_majority_that_may_still_mend_its_damage_is_not_recovered_with_the_rest(
    monkeypatch: pytest.MonkeyPatch, others: list[dict[str, Any]]
) -> None:
    cluster = Replica("follower", topic="__cluster")
    replicas = [Replica("follower", damaged_entries=1), *(Replica("follower", **fields) for fields in others)]
    admin = admin_of(monkeypatch, *(Node(node_id, (cluster, one)) for node_id, one in enumerate(replicas, 1)))
    (outcome,) = asyncio.run(admin.recover_all(accept_loss=True)).values()
    assert isinstance(outcome, NotYetAvailable)
    assert "orders[0] has its majority but no leader, and entries are damaged on node 1" in str(outcome)
    assert "quorumlog cluster recover orders 0 --from NODE_ID" in str(outcome)


@pytest.mark.parametrize("counting", [False, True])
def test_the_operator_chooses_between_a_damaged_replica_and_a_shorter_one(
    monkeypatch: pytest.MonkeyPatch, counting: bool
) -> None:
    salvaged = Replica("follower", counting=False, last_index=900, damaged_entries=1)
    admin = admin_of(monkeypatch, Node(1, (salvaged,)), Node(2, (Replica("follower", counting=counting),)))
    with pytest.raises(InvalidRequest, match=r"node 1 .* index 900, .* \(1 are known\); node 2 .* index 5 .*--from"):
        asyncio.run(admin.recover("orders", 0, accept_loss=True))
    assert asyncio.run(admin.recover("orders", 0, from_node=1)).from_node == 1


def test_an_operator_hears_of_damage_before_the_records_in_doubt(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    client = MagicMock()
    client.__enter__().cluster.recover.return_value = Recovery("orders", 0, 3, 50, 40, damaged_entries=20)
    monkeypatch.setattr(members, "open_client", lambda _: client)
    members.run_recover(MagicMock(output="text", accept_loss=False, all=False))
    assert "batches are damaged on that node (20 are known): their records are lost as well" in capsys.readouterr().out


def test_a_node_that_does_not_answer_is_not_said_to_have_no_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    admin = admin_of(monkeypatch, Node(1, ()), Node(2, (), reachable=False, error="Connection refused"))
    with pytest.raises(InvalidRequest, match="node 2 does not answer: Connection refused"):
        asyncio.run(admin.recover("orders", 0, from_node=2))
    with pytest.raises(InvalidRequest, match=r"no node that answers has a replica .* reassign orders 0 .*--no-wait"):
        asyncio.run(admin.recover("orders", 0))


def test_only_by_name_is_a_replica_preferred_to_that_of_a_node_that_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    starting = Node(2, (), reachable=False, error="node 2 is still opening its database", state="starting")
    admin = admin_of(monkeypatch, Node(1, (Replica("follower"),)), starting)
    for from_node in (None, 2):
        with pytest.raises(NotYetAvailable, match="node 2 is still opening its database, and it may have newer"):
            asyncio.run(admin.recover("orders", 0, from_node=from_node, accept_loss=True))
    assert asyncio.run(admin.recover("orders", 0, from_node=1)).from_node == 1


@pytest.mark.parametrize("topic", ["__cluster", "__groups"])
def test_an_internal_topic_is_not_said_to_lose_all_from_offset_0_on(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], topic: str
) -> None:
    client = MagicMock()
    client.__enter__().cluster.recover.return_value = Recovery(topic, 0, 1, 34, 0)
    monkeypatch.setattr(members, "open_client", lambda arguments: client)
    assert main(["cluster", "recover", topic, "0"]) == 0
    said = capsys.readouterr().out
    assert "offset 0" not in said
    assert "after that may be lost" in said


def test_a_node_that_is_drained_is_told_as_that_also_while_it_does_not_answer() -> None:
    nodes = pb.MetadataResponse(nodes=[pb.NodeInfo(node_id=4, address="a:1", draining=True)])
    cluster = SimpleNamespace(
        bootstrap=[], ask_anyone=AsyncMock(return_value=nodes), ask=AsyncMock(side_effect=TimedOut("silence"))
    )
    (node,) = asyncio.run(ClusterAdmin(cast("Cluster", cluster)).status()).nodes
    assert (node.reachable, node.draining) == (False, True)


def told_by(node_id: int, members: int, last_index: int) -> pb.StatusResponse:
    """Of a node that knows so many members, and has nothing but `__cluster`, in which nodes 1 to 3 vote."""
    replica = pb.ReplicaStatus(topic="__cluster", counting=True, voters=[1, 2, 3], last_term=1, last_index=last_index)
    nodes = [pb.NodeInfo(node_id=one, address=str(one)) for one in range(1, members + 1)]
    return pb.StatusResponse(node_id=node_id, nodes=nodes, replicas=[replica])


def cluster_of(answers: Mapping[int, pb.StatusResponse], bootstrap: list[str]) -> MagicMock:
    """In which only these nodes answer, and the first of them is asked for metadata."""

    async def ask(address: str, call: Call[object], seconds: float) -> object:
        if int(address) not in answers:
            raise TimedOut("silence")
        connection = AsyncMock()
        connection.admin.Status.return_value = answers[int(address)]
        connection.admin.Recover.return_value = pb.RecoverResponse(from_node_id=int(address))
        return await call(connection, seconds)

    metadata = pb.MetadataResponse(nodes=next(iter(answers.values())).nodes)
    return MagicMock(bootstrap=bootstrap, ask=ask, ask_anyone=AsyncMock(return_value=metadata))


def sources(cluster: MagicMock, timeout: float = 30.0) -> list[object]:
    outcomes = asyncio.run(ClusterAdmin(cluster).recover_all(accept_loss=True, timeout=timeout))
    return [one.from_node if isinstance(one, Recovery) else one for one in outcomes.values()]


def test_a_node_is_found_whose_admission_the_one_that_is_asked_first_has_missed() -> None:
    behind, admitted = told_by(3, members=3, last_index=5), told_by(4, members=5, last_index=9)
    assert sources(cluster_of({3: behind, 4: admitted}, ["3", "4"])) == [4]
    named_by_it = told_by(5, members=5, last_index=10)
    assert sources(cluster_of({3: behind, 4: admitted, 5: named_by_it}, ["3", "4"])) == [5]
    admitted.cluster_id = b"another"
    assert sources(cluster_of({3: behind, 4: admitted}, ["3", "4"])) == [3]


def test_nothing_is_recovered_without_a_node_that_does_not_answer_but_is_heard() -> None:
    survivor = told_by(3, members=3, last_index=5)
    survivor.heard_lately.extend([2, 3])
    with pytest.raises(NotYetAvailable, match="node 2 does not answer"):
        sources(cluster_of({3: survivor}, []), timeout=0.01)


@pytest.mark.parametrize("returns", [False, True])
def test_a_node_that_may_be_restarting_is_waited_for(monkeypatch: pytest.MonkeyPatch, returns: bool) -> None:
    monkeypatch.setattr(cluster_admin, "LOOK_AGAIN_SECONDS", 0.0)
    answers = {3: told_by(3, members=3, last_index=5)}
    answers[3].heard_lately.extend([2, 3])

    def meanwhile(*_: object) -> None:
        if returns:
            answers[2] = told_by(2, members=3, last_index=9)
        else:
            answers[3].heard_lately.remove(2)

    cluster = cluster_of(answers, [])
    cluster.waiting = meanwhile
    assert sources(cluster) == ([] if returns else [3])
