"""What a call that waits says meanwhile, and what it says in the end."""

import asyncio
import random
import socket
import threading
from collections.abc import Callable, Iterator
from unittest.mock import AsyncMock

import pytest

import quorumlog
from quorumlog.aio.cluster import STALLED_SECONDS, Cluster
from quorumlog.cli import main as program
from quorumlog.cli.waiting import Waiting
from quorumlog.errors import ConnectionFailed, NoLeader, NotLeader, Outcome, QuorumlogError, TimedOut, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.waiting import Causes, Wait
from tests.harness.fake_cluster import FakeCluster


@pytest.fixture
def closed_address() -> Iterator[str]:
    """An address that is taken, and refuses every connection."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{taken.getsockname()[1]}"


def refused(address: str) -> ConnectionFailed:
    return ConnectionFailed(
        f"cannot connect to {address}: Connection refused", hint="start it", address=address, stage="tcp", refused=True
    )


def starting(node_id: int) -> QuorumlogError:
    return from_wire(make_error(pb.STARTING, f"node {node_id} is still opening its database"))


def summary(**errors: QuorumlogError) -> QuorumlogError:
    causes = Causes()
    for address, error in errors.items():
        causes.add(address, error)
    return causes.summary()


def test_what_a_live_node_says_comes_before_those_that_are_silent() -> None:
    found = summary(a=refused("a"), b=NoLeader("nobody leads", hint="wait", code="NO_LEADER"), c=refused("c"))
    assert isinstance(found, NoLeader)
    assert found.code == "NO_LEADER"
    assert found.message == (
        "nobody leads; cannot connect to a: Connection refused; cannot connect to c: Connection refused"
    )
    assert found.hint == "start the nodes that do not answer: a majority must run"


def test_where_every_node_speaks_its_own_hint_stands() -> None:
    found = summary(a=NotLeader("b leads", leader="b"), b=NoLeader("nobody leads", hint="wait"))
    assert (type(found), found.message, found.hint) == (NoLeader, "nobody leads", "wait")


def test_a_leader_that_is_silent_is_the_cause_not_the_node_that_named_it() -> None:
    found = summary(a=NotLeader("b leads", leader="b"), b=TimedOut("b did not answer in time", hint="doctor"))
    assert (type(found), found.message, found.hint) == (TimedOut, "b did not answer in time", "doctor")


def test_a_node_that_starts_does_not_hide_that_another_may_have_done_it() -> None:
    found = summary(a=starting(1), b=from_wire(make_error(pb.TIMED_OUT, "not committed in time")))
    assert (found.code, found.outcome) == ("TIMED_OUT", Outcome.UNKNOWN)
    assert found.message == "not committed in time; node 1 is still opening its database"


def test_a_node_that_starts_is_named_where_nobody_leads() -> None:
    found = summary(a=starting(1), b=NoLeader("nobody leads", hint="try again"))
    assert (type(found), found.message) == (NoLeader, "nobody leads; node 1 is still opening its database")
    assert found.hint == starting(1).hint
    assert summary(a=starting(1), b=NoLeader("nobody leads"), c=refused("c")).hint.startswith("start the nodes")


def test_a_node_that_starts_is_the_cause_only_where_none_is_silent() -> None:
    assert summary(b=NotLeader("a leads", leader="a"), a=starting(1)).code == "STARTING"
    late = TimedOut("c did not answer in time", hint="doctor", outcome=Outcome.UNKNOWN)
    found = summary(a=starting(1), b=NotLeader("c leads", leader="c"), c=late)
    assert (type(found), found.hint, found.outcome) == (TimedOut, "doctor", Outcome.UNKNOWN)


def test_nobody_is_told_to_wait_for_a_node_that_starts_while_others_are_down(monkeypatch: pytest.MonkeyPatch) -> None:
    async def get(address: str, timeout: float) -> None:
        raise starting(1) if address == "a:1" else refused(address)

    told: list[Wait] = []
    cluster = Cluster(["a:1", "b:1"], "test", random.Random(1), told.append)
    monkeypatch.setattr(cluster.pool, "get", get)
    monkeypatch.setattr("quorumlog.aio.rpc.requests.diagnose", AsyncMock(side_effect=refused))
    with pytest.raises(ConnectionFailed, match=r"b:1: Connection refused; node 1 is still opening .*\(start it\)"):
        asyncio.run(cluster.connect(0.5))
    assert not any(wait.hopeless for wait in told)


def test_a_leader_that_is_not_ready_is_the_only_cause() -> None:
    redirect = QuorumlogError("c leads", code="NOT_LEADER", leader="c")
    building = QuorumlogError("the index is being built", code="NOT_YET_AVAILABLE", leader="c")
    assert summary(b=redirect, c=building) is building
    assert summary(a=refused("a"), c=building) is building


def test_a_late_last_attempt_does_not_hide_what_came_before() -> None:
    causes = Causes()
    causes.add("a", refused("a"))
    causes.add("a", TimedOut("a did not answer in time"))
    assert isinstance(causes.summary(), ConnectionFailed)


def test_addresses_count_as_refused_only_together() -> None:
    both = summary(a=refused("a"), b=refused("b"))
    assert isinstance(both, ConnectionFailed)
    assert (both.refused, both.address) == (True, "a,b")
    one = summary(a=refused("a"), b=TimedOut("b did not answer in time"))
    assert isinstance(one, ConnectionFailed)
    assert not one.refused


def test_a_command_tells_each_cause_once_and_not_at_once(capsys: pytest.CaptureFixture[str]) -> None:
    waiting = Waiting()
    for seconds in (0.2, 0.9, 1.1, 1.5):
        waiting(Wait(NoLeader("nobody leads", hint="start the others"), seconds, hopeless=False))
        waiting(Wait(refused("a"), seconds, hopeless=False))
    assert capsys.readouterr().err.splitlines() == [
        "quorumlog: waiting: nobody leads (start the others)",
        "quorumlog: waiting: cannot connect to a: Connection refused (start it)",
    ]


def test_a_command_does_not_wait_for_what_is_hopeless() -> None:
    waiting = Waiting()
    waiting(Wait(refused("a"), 0.5, hopeless=True))
    with pytest.raises(ConnectionFailed, match="cannot connect to a"):
        waiting(Wait(refused("a"), 1.2, hopeless=True))


def test_a_wrong_port_ends_a_command_long_before_its_timeout(
    closed_address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert program.main(["topic", "list", "-b", closed_address, "--timeout", "3600"]) == 1
    assert capsys.readouterr().err.splitlines() == [
        f"quorumlog: cannot connect to {closed_address}: Connection refused",
        "hint: start the node (quorumlog dev, or quorumlog node), or check the port",
    ]


def test_a_command_does_not_wait_for_a_host_that_nobody_knows(capsys: pytest.CaptureFixture[str]) -> None:
    assert program.main(["topic", "list", "-b", "no-such-host.invalid:7070", "--timeout", "3600"]) == 1
    told, hint = capsys.readouterr().err.splitlines()
    assert told.startswith("quorumlog: cannot resolve the host name of no-such-host.invalid:7070: ")
    assert "check the spelling" in hint


def test_a_program_waits_for_its_cluster_as_long_as_it_likes_and_is_told_why(closed_address: str) -> None:
    class Enough(QuorumlogError):
        pass

    told: list[Wait] = []

    def listen(wait: Wait) -> None:
        told.append(wait)
        if wait.seconds > 1.5:
            raise Enough("that will do")

    with pytest.raises(Enough):
        quorumlog.connect(closed_address, timeout=None, on_waiting=listen)
    assert len(told) > 2
    assert all(wait.hopeless and "Connection refused" in wait.cause.message for wait in told)


def test_a_change_without_a_leader_of_the_metadata_says_so_and_who_is_missing(
    fake: FakeCluster, closed_address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    fake.refuse_changes = make_error(pb.NO_LEADER, "__cluster has no leader")
    bootstrap = f"{closed_address},{fake.addresses[0]}"
    assert program.main(["topic", "create", "orders", "-b", bootstrap, "--timeout", "3"]) == 1
    *waiting, error, hint = capsys.readouterr().err.splitlines()
    words = f"__cluster has no leader; cannot connect to {closed_address}: Connection refused"
    fix = "start the nodes that do not answer: a majority must run"
    assert waiting[-1] == f"quorumlog: waiting: {words} ({fix})"
    assert (error, hint) == (f"quorumlog: {words}", f"hint: {fix}")


def test_a_node_that_keeps_silent_is_named_while_it_does(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:  # accepts, and says nothing
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        assert program.main(["topic", "list", "-b", address, "--timeout", "2"]) == 1
    assert f"quorumlog: waiting: {address} has not answered for 1 s" in capsys.readouterr().err.splitlines()


@pytest.mark.parametrize(
    "wait",
    [lambda client: client.producer().send("orders", b"v"), lambda client: next(client.consumer("orders"))],
    ids=["send", "consume"],
)
def test_a_program_that_raises_what_it_is_told_ends_a_call_without_a_time_limit(
    fake: FakeCluster, wait: Callable[[quorumlog.Client], object]
) -> None:
    def give_up(wait: Wait) -> None:
        raise wait.cause

    with quorumlog.connect(fake.bootstrap, on_waiting=give_up) as client:
        fake.stop()
        with pytest.raises(ConnectionFailed):
            wait(client)


@pytest.mark.parametrize("group", [None, "billing"])
def test_what_goes_on_in_the_background_outlives_a_program_that_raises_what_it_is_told(
    fake: FakeCluster, group: str | None
) -> None:
    fake.create("orders", 1)
    raised = threading.Event()

    def give_up(wait: Wait) -> None:
        raised.set()
        raise wait.cause

    with quorumlog.connect(fake.bootstrap, on_waiting=give_up) as client:
        producer, consumer = client.producer(), client.consumer("orders", group=group, start="earliest")
        producer.send("orders", b"before").result(10)
        assert next(consumer).value == b"before"
        fake.stop()
        future = producer.send("orders", b"meanwhile")
        assert raised.wait(10)
        fake.restart()
        assert future.result(20).offset == 1
        assert [record.value for record in consumer.poll(timeout=20)] == [b"meanwhile"]


def test_a_partition_that_nobody_leads_is_named_by_whoever_waits_for_it(fake: FakeCluster) -> None:
    (partition,) = fake.create("orders", 1)
    partition.leader = ""
    told: list[str] = []

    def listen(wait: Wait) -> None:
        told.append(wait.cause.message)
        partition.leader = fake.addresses[0]

    with quorumlog.connect(fake.bootstrap, on_waiting=listen) as client:
        with client.producer() as producer:
            assert producer.send("orders", b"v").result(20).offset == 0
        assert "no leader for orders[0]" in told
        told.clear()
        partition.leader = ""
        with client.consumer("orders", stop=1) as consumer:
            assert [record.value for record in consumer] == [b"v"]
        assert "no leader for orders[0]" in told


@pytest.mark.parametrize("trouble", ["none", "a late answer", "a broken stream"])
def test_a_node_that_answers_is_not_called_down_in_an_election(fake: FakeCluster, trouble: str) -> None:
    _, partition = fake.create("orders", 2)
    hints: set[str] = set()

    def listen(wait: Wait) -> None:
        if "no leader for" in wait.cause.message:
            hints.add(wait.cause.hint)
            partition.leader = fake.addresses[1]

    if trouble == "a late answer":
        fake.hold_acks = asyncio.Event()
        fake.loop.call_soon_threadsafe(fake.loop.call_later, 2 * STALLED_SECONDS, fake.hold_acks.set)
    if trouble == "a broken stream":
        fake.lost_answers = 1
    with quorumlog.connect(fake.bootstrap, on_waiting=listen) as client:
        with client.producer() as producer:
            producer.send("orders", b"v", partition=1).result(20)
        partition.leader = ""
        with client.producer() as producer:
            producer.send("orders", b"v", partition=1).result(20)
    assert hints == {"an election is under way"}


def test_who_kept_silent_latest_is_asked_last(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []

    async def get(address: str, timeout: float) -> object:
        asked.append(address)
        if len(asked) < 3:
            raise NoLeader("it knows nothing")
        return None

    async def answer(connection: object, timeout: float) -> str:
        return "an answer"

    async def ask() -> None:
        cluster = Cluster(["a:1", "b:1", "c:1"], "test", random.Random(1))
        monkeypatch.setattr(cluster.pool, "get", get)
        for address in ("a:1", "b:1", "c:1", "a:1"):
            cluster.note(address, TimedOut("no answer"))
        assert await cluster.ask_anyone(answer, 5.0) == "an answer"

    asyncio.run(ask())
    assert asked == ["b:1", "c:1", "a:1"]


def test_a_leader_that_used_up_the_time_of_one_call_is_not_believed_in_by_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def get(address: str, timeout: float) -> str:
        if address == "a:1":
            raise TimedOut("a:1 did not answer in time")
        return address

    async def answer(connection: object, timeout: float) -> object:
        return connection

    async def ask() -> None:
        cluster = Cluster(["a:1", "b:1"], "test", random.Random(1))
        cluster.cache.cluster_leader = "a:1"
        monkeypatch.setattr(cluster.pool, "get", get)
        monkeypatch.setattr("quorumlog.aio.rpc.requests.diagnose", AsyncMock(side_effect=refused))
        with pytest.raises(ConnectionFailed):
            await cluster.ask_cluster_leader(answer, 0.0)
        assert await cluster.ask_cluster_leader(answer, 0.0) == "b:1"

    asyncio.run(ask())


@pytest.mark.parametrize("code", [pb.WRONG_CLUSTER, pb.STARTING], ids=["another cluster", "starting"])
def test_an_address_that_cannot_speak_for_the_cluster_now_is_passed_over(
    monkeypatch: pytest.MonkeyPatch, code: pb.ErrorCode.ValueType
) -> None:
    asked: list[str] = []

    async def get(address: str, timeout: float) -> str:
        asked.append(address)
        if address == "a:1":
            raise from_wire(make_error(code, "ask another"))
        return address

    async def answer(connection: object, timeout: float) -> object:
        return connection

    async def ask() -> None:
        cluster = Cluster(["a:1", "b:1"], "test", random.Random(1))
        monkeypatch.setattr(cluster.pool, "get", get)
        for _ in range(2):
            assert await cluster.ask_anyone(answer, 5.0) == "b:1"

    asyncio.run(ask())
    assert asked == ["a:1", "b:1", "b:1"]


def test_a_question_about_no_topics_is_not_asked() -> None:
    assert asyncio.run(Cluster([], "test", random.Random(1)).refresh([], 0.0)) == {}
