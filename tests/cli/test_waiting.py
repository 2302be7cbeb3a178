"""What is told of partitions that no leader for, and what to do about it."""

import asyncio
import json
import random
import sys
from argparse import Namespace
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.rpc.channels import Connection
from quorumlog.cli.commands import cluster as cluster_verbs
from quorumlog.cli.commands import members, topic
from quorumlog.cli.main import main
from quorumlog.cli.waiting import ALIKE_MAX, ALIKE_SECONDS, Waiting
from quorumlog.descriptions import MovingPartition, PlacementChange, TopicDescription
from quorumlog.errors import ConnectionFailed, NoLeader
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.operations.action import Result
from quorumlog.tools.operations.topics import CreatedTopic
from quorumlog.util.clock import monotonic
from quorumlog.waiting import Wait

ELECTION = "an election is under way"


def address_of(node_id: int) -> str:
    """Where nothing listens."""
    return f"127.0.0.1:{node_id}"


async def presence(connection: Connection, seconds: float) -> None:
    """Ask whether a node is there."""
    await connection.log.Metadata(pb.MetadataRequest(no_topics=True), timeout=seconds)


def hint_of(
    *, leaderless: int = 1, down: tuple[int, ...] = (), silent: tuple[int, ...] = (), waited_seconds: float = 0.0
) -> tuple[str, str]:
    """Message and hint for a topic of which no leader for the first partitions; they have their replicas on the nodes 1
    to 3 of four."""
    told: list[Wait] = []
    cluster = Cluster([address_of(1)], "test", random.Random(0), told.append)
    partitions = [pb.PartitionMetadata(partition=number, replicas=[1, 2, 3]) for number in range(leaderless)]
    nodes = [pb.NodeInfo(node_id=n, address=address_of(n), up=n not in down) for n in range(1, 5)]
    orders = pb.TopicMetadata(name="orders", topic_id=b"t" * 16, partitions=partitions)
    cluster.cache.update(pb.MetadataResponse(cluster_id=b"c" * 16, nodes=nodes, topics=[orders]))

    async def wait() -> None:
        for number in silent:
            with pytest.raises(ConnectionFailed):
                await cluster.ask(address_of(number), presence, 20.0)
        cluster.waiting_for_leaders(["orders", "unknown"], monotonic() - waited_seconds)
        await cluster.close()

    asyncio.run(wait())
    (only,) = told
    assert isinstance(only.cause, NoLeader)
    return only.cause.message, only.cause.hint


def test_without_a_node_that_is_down_an_election_is_under_way() -> None:
    assert hint_of() == ("no leader for orders[0]", ELECTION)
    assert hint_of(down=(4,)) == ("no leader for orders[0]", ELECTION)
    assert hint_of(leaderless=5) == ("no leader for orders[0], orders[1], orders[2] and 2 more", ELECTION)


def test_what_lasts_longer_than_any_election_is_not_called_one() -> None:
    assert "quorumlog doctor" in hint_of(waited_seconds=60.0)[1]


def test_nodes_that_are_down_are_named() -> None:
    fix = "start the nodes that are down (2, 3): a majority of the replicas must run"
    assert hint_of(down=(2, 3)) == ("no leader for orders[0]", fix)
    assert hint_of(down=(3,), silent=(2,)) == ("no leader for orders[0]", fix)


def test_the_same_wait_is_told_again_when_there_is_something_else_to_do(capsys: pytest.CaptureFixture[str]) -> None:
    waiting = Waiting()
    for hint in (ELECTION, ELECTION, "start the nodes that are down (2)", ELECTION):
        waiting(Wait(NoLeader("no leader for orders[0]", hint=hint), 2.0, hopeless=False))
    assert capsys.readouterr().err.splitlines() == [
        "quorumlog: waiting: no leader for orders[0] (an election is under way)",
        "quorumlog: waiting: no leader for orders[0] (start the nodes that are down (2))",
    ]


def test_many_partitions_that_wait_for_one_node_do_not_fill_the_screen(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[str] = []
    waiting = Waiting(say=told.append)
    for now, lines in (0.0, ALIKE_MAX), (1.0, ALIKE_MAX), (ALIKE_SECONDS, 2 * ALIKE_MAX):
        monkeypatch.setattr("quorumlog.cli.waiting.monotonic", lambda now=now: now)
        for partition in range(70):
            waiting(Wait(NoLeader(f"no leader for orders[{partition}]", hint=ELECTION), 2.0, hopeless=False))
        assert len(set(told)) == len(told) == lines


def test_a_wait_for_moves_goes_on_though_no_node_answers_and_says_so(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    nobody = ConnectionFailed("cannot connect to a:1", hint="start the node", address="a:1", stage="tcp", refused=True)
    monkeypatch.setattr(members, "POLL_SECONDS", 0.0)
    members._wait(
        Mock(side_effect=[nobody, nobody, "waiting for orders[0]", ""]),
        Namespace(timeout=30.0, deadline=Deadline(None)),
    )
    assert capsys.readouterr().err == "quorumlog: waiting: cannot connect to a:1 (start the node)\n"


def test_the_creation_of_a_topic_fails_when_it_has_waited_for_leaders_in_vain(capsys, monkeypatch):
    created = CreatedTopic(TopicDescription("orders", b"t" * 16, (), {}), before=None)
    monkeypatch.setattr(topic, "open_client", MagicMock())
    monkeypatch.setattr(topic, "perform", Mock(return_value=Result(created, failure=NoLeader("no leader for orders"))))
    assert main(["topic", "create", "orders"]) == 1
    assert capsys.readouterr() == ("", "quorumlog: no leader for orders\n")


@pytest.mark.parametrize(
    ("outcome", "code", "then"),
    [(Result(False), 0, ""), (NoLeader("no leader for orders[0]"), 1, "quorumlog: no leader for orders[0]")],
)
def test_a_terminal_is_shown_a_transfer_while_it_is_under_way(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    outcome: NoLeader | Result,
    code: int,
    then: str,
) -> None:
    client = MagicMock()
    client.__exit__.return_value = False
    monkeypatch.setattr(cluster_verbs, "open_client", lambda arguments: client)
    monkeypatch.setattr(cluster_verbs, "wait_for", Mock(side_effect=[outcome]))
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert main(["cluster", "transfer", "orders", "0", "--to", "3", "--temporary"]) == code
    first_line = capsys.readouterr().err.partition("\n")[0]
    assert first_line.split("\r\x1b[K") == ["", "transferring the leadership of orders[0] to node 3", then]


ON_ITS_WAY = MovingPartition("orders", 0, replicas=(3,), leaving=(4,), replicas_wanted=1, settled=False)


@pytest.fixture
def admin(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    """The `client.cluster` of commands, at which a partition is on its way when they ask for the first three times."""
    client = MagicMock()
    client.__exit__.return_value = False
    monkeypatch.setattr(members, "open_client", lambda arguments: client)
    monkeypatch.setattr(members, "POLL_SECONDS", 0.0)
    cluster: MagicMock = client.__enter__().cluster
    cluster.moving.side_effect = [[ON_ITS_WAY]] * 3 + [[]]
    cluster.drain.return_value = cluster.reassign.return_value = ()
    return cluster


@pytest.mark.parametrize("command", ["drain 4", "reassign orders 0 --to 3"])
def test_a_terminal_is_shown_what_is_left_to_move_until_nothing_is(
    admin: MagicMock, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert main(["cluster", *command.split()]) == 0
    before, *shown, after = capsys.readouterr().err.split("\r\x1b[K")
    assert (before, set(shown), after) == ("", {"not yet moved: orders[0]"}, "")


def test_a_move_that_gets_no_further_is_told_of_once_also_where_nobody_watches_the_progress(
    admin: MagicMock, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(members, "STALLED_SECONDS", 0.0)
    assert main(["cluster", "drain", "4"]) == 0
    (told,) = capsys.readouterr().err.splitlines()
    assert told.startswith("quorumlog: waiting: not yet moved: orders[0] (")
    assert "quorumlog doctor" in told


@pytest.mark.parametrize(
    ("command", "left"),
    [
        ("drain 4", "not yet moved: orders[0]"),
        ("reassign orders 0 --to 3", "not yet moved: orders[0]"),
        ("reassign --balance", "not yet moved: orders[0]"),
        ("add a:1", "node 4: joining"),
    ],
)
def test_a_command_gives_up_at_its_timeout_and_says_what_is_left(
    admin: MagicMock, capsys: pytest.CaptureFixture[str], command: str, left: str
) -> None:
    admin.balance.return_value = ()
    admin.add.return_value.node_id = 4
    admin.status.side_effect = [SimpleNamespace(nodes=[SimpleNamespace(node_id=4, state="joining")])]
    assert main(["cluster", *command.split(), "--timeout", "1e-9"]) == 1
    said, hint = capsys.readouterr().err.splitlines()
    assert said == f"quorumlog: not done within 1e-09 s: {left}"
    advice = "check that the node is running" if command.startswith("add") else "moves in progress continue"
    assert hint.startswith(f"hint: {advice}")


def test_a_command_gives_up_at_its_timeout_though_no_node_answers(
    admin: MagicMock, capsys: pytest.CaptureFixture[str]
) -> None:
    admin.moving.side_effect = [NoLeader("no leader for __cluster[0]")]
    assert main(["cluster", "drain", "4", "--timeout", "1e-9"]) == 1
    assert "not done within 1e-09 s: no leader for __cluster[0]" in capsys.readouterr().err


def test_without_a_timeout_a_move_is_waited_for_however_long_it_takes(
    admin: MagicMock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumlog.aio.rpc.requests.monotonic", lambda: 3600.0 * admin.moving.call_count)
    assert main(["cluster", "drain", "4"]) == 0


def test_a_move_that_is_asked_for_again_is_waited_for_again(admin: MagicMock) -> None:
    assert main(["cluster", "reassign", "orders", "0", "--to", "3"]) == 0
    assert admin.moving.call_count == 4


def test_a_balance_that_is_asked_for_again_waits_for_what_was_begun_and_goes_on_from_there(admin: MagicMock) -> None:
    rest = [[PlacementChange("orders", 0, (3,), (2,))]]
    admin.moving.side_effect = lambda timeout: [ON_ITS_WAY] if admin.moving.call_count < 4 else []
    admin.balance.side_effect = lambda **_: rest.pop() if rest and admin.moving.call_count >= 4 else []
    assert main(["cluster", "reassign", "--balance"]) == 0
    assert not rest


def test_a_partition_that_a_balance_changes_twice_is_told_of_once(
    admin: MagicMock, capsys: pytest.CaptureFixture[str]
) -> None:
    admin.moving.side_effect = lambda timeout: []
    slices = iter([[PlacementChange("orders", 0, (1, 2), (1, 3))], [PlacementChange("orders", 0, (1, 3), (3, 1))]])
    admin.balance.side_effect = lambda **_: next(slices, [])
    assert main(["cluster", "reassign", "--balance", "--output", "json"]) == 0
    (change,) = json.loads(capsys.readouterr().out)["changes"]
    assert (change["before"], change["after"]) == ([1, 2], [3, 1])


def test_a_node_whose_drain_was_ended_meanwhile_is_not_called_empty(
    admin: MagicMock, capsys: pytest.CaptureFixture[str]
) -> None:
    admin.status.return_value.nodes = [SimpleNamespace(node_id=4, draining=False)]
    assert main(["cluster", "drain", "4"]) == 1
    said = capsys.readouterr()
    assert (said.out, said.err.splitlines()[0]) == ("", "quorumlog: the drain of node 4 was ended by another command")


def test_a_partition_that_has_turned_back_is_not_said_to_have_moved(
    admin: MagicMock, capsys: pytest.CaptureFixture[str]
) -> None:
    """As it does when the node that it goes to is wiped: it settles, and the same move is still to be made."""
    admin.reassign.return_value = [PlacementChange("orders", 0, before=(4,), after=(3,))]
    admin.moving.side_effect = [[ON_ITS_WAY], [], []]
    assert main(["cluster", "reassign", "orders", "0", "--to", "3"]) == 1
    said = capsys.readouterr()
    assert (said.out, said.err.splitlines()[0]) == ("", "quorumlog: orders[0] ended up on nodes 4, not on 3")


def test_only_a_node_that_was_removed_is_to_be_stopped(admin: MagicMock, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["cluster", "remove", "4", "--dry-run"]) == 0
    assert capsys.readouterr().out == "node 4 can be removed; nothing was done\n"
    assert main(["cluster", "remove", "4"]) == 0
    assert capsys.readouterr().out == "node 4 was removed; you can stop its process\n"
