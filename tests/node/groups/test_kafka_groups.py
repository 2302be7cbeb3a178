"""Timeouts, fencing and limits of Kafka's group protocols, in virtual time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.node.groups.kafka import patterns
from quorumlog.node.groups.kafka.embedded import (
    decode_assignment,
    decode_owned,
    encode_assignment,
    encode_subscription,
    has_user_data,
)
from quorumlog.node.groups.kafka.errors import GroupError
from quorumlog.node.groups.kafka.messages import Offset, Sender
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import GroupCommand
from tests.node.groups.kafka_clients import (
    GROUP,
    ClassicClient,
    Client,
    ConsumerClient,
    CooperativeClient,
    numbers_of,
    run,
)

both_protocols = pytest.mark.parametrize("kind", [ClassicClient, ConsumerClient])


def outcome(replies):
    (result,) = replies
    return result.error or result.errors[0]


@both_protocols
def test_a_new_coordinator_causes_no_rebalance(world, kind):
    clients = run(world, kind(world), kind(world))
    before = [(client.sender, client.owned) for client in clients], len(world.log)
    world.elect(from_snapshot=True)
    run(world, *clients, seconds=60)
    assert ([(client.sender, client.owned) for client in clients], len(world.log)) == before


@pytest.mark.parametrize(("kind", "timeout"), [(ClassicClient, 10), (ConsumerClient, 45)])
def test_a_static_member_keeps_its_partitions_for_one_session_timeout(world, kind, timeout):
    first, other = run(world, kind(world, "a"), kind(world, "b"))
    had, generation = first.owned, other.generation
    first.leave()
    again, _ = run(world, kind(world, "a"), other)
    assert (again.owned, other.generation) == (had, generation)
    assert outcome(first.commit(0)) in (GroupError.FENCED_INSTANCE_ID, GroupError.UNKNOWN_MEMBER_ID)
    again.leave()
    run(world, other, seconds=timeout - 1)
    assert len(other.owned) == 3
    run(world, other)
    assert len(other.owned) == 6


@both_protocols
def test_an_administrator_removes_a_static_member(world, kind):
    _, other = run(world, kind(world, "a"), kind(world, "b"))
    (result,) = Client(world).ask(world.coordinator.leave, [Sender("", "a"), Sender("", "c")])
    assert result.errors == [GroupError.NONE, GroupError.UNKNOWN_MEMBER_ID]
    run(world, other)
    assert len(other.owned) == 6


def test_a_static_member_that_restarts_with_other_topics_starts_a_rebalance(world):
    (first,) = run(world, ClassicClient(world, "a"))
    (again,) = run(world, ClassicClient(world, "a", topics=("orders", "refunds")))
    assert (again.generation, first.heartbeat()) == (first.generation + 1, GroupError.FENCED_INSTANCE_ID)


@pytest.mark.parametrize("stuck_before", ["join", "sync"])
def test_a_classic_member_that_only_sends_heartbeats_is_removed_by_the_rebalance_timeout(world, stuck_before):
    (stuck,) = run(world, ClassicClient(world))
    (waiting,) = run(world, ClassicClient(world), seconds=1)
    assert outcome(stuck.commit(0)) == GroupError.NONE
    if stuck_before == "sync":
        stuck.join()
        stuck.step()
        assert outcome(stuck.commit(0)) == GroupError.REBALANCE_IN_PROGRESS
        assert outcome(stuck.commit(0, generation=1)) == GroupError.ILLEGAL_GENERATION
    for _ in range(7):
        assert stuck.heartbeat() != GroupError.UNKNOWN_MEMBER_ID
        run(world, waiting)
    run(world, waiting)
    assert (len(waiting.owned), outcome(stuck.commit(0))) == (6, GroupError.UNKNOWN_MEMBER_ID)


def test_a_consumer_that_does_not_revoke_is_removed_by_the_rebalance_timeout(world):
    (stuck,) = run(world, ConsumerClient(world, rebalance_timeout_ms=5000))
    stuck.prompt = False
    _, waiting = run(world, stuck, ConsumerClient(world))
    assert not waiting.owned
    assert [outcome(one.commit(5)) for one in (stuck, waiting)] == [GroupError.NONE, GroupError.STALE_MEMBER_EPOCH]
    run(world, stuck, waiting)
    assert stuck.errors == [GroupError.UNKNOWN_MEMBER_ID]
    assert waiting.owned


def test_members_vote_for_an_assignor_that_all_have(world):
    choices = [("x", "range", "sticky"), ("sticky", "range"), ("sticky", "range"), ("x",)]
    *members, odd = run(world, *(ClassicClient(world, assignors=one) for one in choices))
    assert {member.joins[-1].protocol for member in members} == {"sticky"}
    assert GroupError.INCONSISTENT_GROUP_PROTOCOL in odd.errors


@pytest.mark.parametrize("kind", [ClassicClient, CooperativeClient])
def test_a_group_switches_protocols_one_member_at_a_time_and_back(world, kind):
    first, second = run(world, kind(world, "a"), kind(world, "b"))
    added, restarted = ConsumerClient(world), ConsumerClient(world, "b")
    for members in ([first, second, added], [first, restarted, added], [first, kind(world, "b")]):
        if added not in members:
            added.leave()
            restarted.leave()
        for _ in range(10):
            run(world, *members, seconds=1)
            if first.send == first.heartbeat:
                assert outcome(first.commit(min(first.owned))) == GroupError.NONE
        assert sorted(number for one in members for number in numbers_of(one.owned)) == [*range(6)]
        assert {len(one.owned) for one in members} == {6 // len(members)}
    assert world.state.groups[GROUP].classic.leader, "the members assign again"
    assert set(first.errors) <= {GroupError.REBALANCE_IN_PROGRESS}


@pytest.mark.parametrize(("assignor", "switches"), [("cooperative-sticky", True), ("stream", False)])
def test_only_the_user_data_of_a_custom_assignor_prevents_a_switch(world, monkeypatch, assignor, switches):
    monkeypatch.setattr(
        "tests.node.groups.kafka_clients.encode_assignment", lambda named: encode_assignment(named)[:-4] + b"\0\0\0\1x"
    )
    (classic,) = run(world, ClassicClient(world, assignors=[assignor]))
    _, added = run(world, classic, ConsumerClient(world), seconds=10)
    assert (len(classic.owned), len(added.owned)) == ((3, 3) if switches else (6, 0))


def test_a_classic_member_that_never_rejoins_a_mixed_group_is_fenced(world):
    (stuck,) = run(world, ClassicClient(world))
    stuck.send = lambda: world.coordinator.heartbeat(GROUP, stuck.sender, world.now)
    _, waiting = run(world, stuck, ConsumerClient(world), seconds=25)
    assert not waiting.owned
    run(world, stuck, waiting, seconds=10)
    assert (len(waiting.owned), outcome(stuck.commit(0))) == (6, GroupError.UNKNOWN_MEMBER_ID)


@pytest.mark.parametrize(("is_old_entry", "expected"), [(True, -1), (False, -2)])
def test_a_negative_offset_reads_back_for_kafka_clients_only(world, is_old_entry, expected):
    results = []
    Client(world).commit(0, 5, generation=-1)
    if is_old_entry:  # below feature level 9, it removed the committed offset
        command = GroupCommand.FromString(world.log[-1])
        command.kafka_commit.offsets[0].offset = -2
        world._apply(command.SerializeToString())
    else:
        Client(world).commit(0, -2, generation=-1)
    world.elect(from_snapshot=True)
    world.coordinator.offset_fetch(GROUP, [("orders", 0)], results.append)
    world.coordinator.fetch_offsets(pb.FetchOffsetsRequest(group=GROUP), results.append)
    assert [[one.offset for one in result.offsets] for result in results] == [[expected], []]


def test_the_range_assignor_splits_topics_alike(world):
    world.directory.create("refunds", 6)
    fields = {"assignor": "range", "topic_names": ["orders", "refunds"]}
    clients = run(world, *(ConsumerClient(world, name, **fields) for name in "cba"))
    numbers = [sorted(one.partition for one in client.owned) for client in clients]
    assert numbers == [[4, 4, 5, 5], [2, 2, 3, 3], [0, 0, 1, 1]]


def test_a_pattern_follows_the_topics_with_bounded_work(world, monkeypatch):
    monkeypatch.setattr(patterns, "STEPS_PER_CALL", 1)
    (client,) = run(world, ConsumerClient(world, topic_names=["later"], topic_regex="(a+)+b|ord.*"))
    assert len(client.owned) == 6
    for name in ("later", "aab", "a" * 249, "records"):
        world.directory.create(name, 1)
    world.directory.delete("orders")
    world.coordinator.on_catalogue_changed(world.now)
    run(world, client)
    assert client.owned == set(world.partitions("later", "aab"))


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"topic_regex": "("}, GroupError.INVALID_REGULAR_EXPRESSION),
        ({"topic_regex": ".{1000}" * 50}, GroupError.INVALID_REGULAR_EXPRESSION),
        ({"assignor": "mine"}, GroupError.UNSUPPORTED_ASSIGNOR),
        ({"topic_names": None}, GroupError.INVALID_REQUEST),
        ({"topic_names": [str(number) for number in range(1001)]}, GroupError.INVALID_REQUEST),
        ({"instance_id": "taken"}, GroupError.UNRELEASED_INSTANCE_ID),
    ],
)
def test_a_refused_heartbeat_leaves_the_group_alone(world, fields, error):
    run(world, ConsumerClient(world, "taken"))
    before = world.state.digest()
    (client,) = run(world, ConsumerClient(world, **fields), seconds=1)
    assert (set(client.errors), world.state.digest()) == ({error}, before)


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"session_timeout_ms": -1}, GroupError.INVALID_SESSION_TIMEOUT),
        ({"client_id": "x" * 2000}, GroupError.INVALID_REQUEST),
        ({"protocols": [{"name": "big", "metadata": bytes(5 << 20)}]}, GroupError.GROUP_MAX_SIZE_REACHED),
    ],
)
def test_a_refused_join_creates_no_group(world, fields, error):
    client = ClassicClient(world, "a")
    client.info.MergeFrom(type(client.info)(**fields))
    run(world, client, seconds=1)
    assert (set(client.errors), world.log) == ({error}, [])


def test_each_partition_of_a_commit_has_its_own_outcome(world):
    good = Offset("orders", 0, 5, 3, "note")
    offsets = [good, Offset("orders", -1, 5), Offset("nothing", 0, 5), Offset("orders", 1, 5, metadata="x" * 5000)]
    (result,) = Client(world).ask(world.coordinator.offset_commit, Sender(""), offsets)
    assert result.errors == [0, 3, 3, 12]
    world.elect(from_snapshot=True)
    world.coordinator.offset_fetch(GROUP, None, (replies := []).append)
    assert replies[0].offsets == [good]


def test_a_coordinator_with_stale_metadata_makes_clients_retry(world):
    world.up_to_date = False
    replies = Client(world).ask(world.coordinator.offset_commit, Sender(""), [Offset("new", 0, 5)])
    world.coordinator.offset_fetch(GROUP, [("new", 0)], replies.append)
    assert [result.error.name for result in replies] == ["COORDINATOR_NOT_AVAILABLE", "COORDINATOR_LOAD_IN_PROGRESS"]


def test_an_unreadable_assignment_counts_as_empty():
    whole = encode_assignment({"orders": [1, 2]})
    assert decode_assignment(whole) == {"orders": (1, 2)}
    for data in [b"\xff" * 40, whole.replace(b"o", b"\xff"), *(whole[:size] for size in range(len(whole) - 4))]:
        assert decode_assignment(data) == {}


@given(st.binary(max_size=12), st.integers(0, 60), st.binary(max_size=8))
def test_user_data_is_found_and_skipped_and_damage_raises_nothing(user_data, cut, junk):
    field, assigned = len(user_data).to_bytes(4) + user_data, encode_assignment({"t": [1, 4]})[:-4]
    subscription = b"\0\1" + encode_subscription(["t"])[2:-4] + field + assigned[2:]
    assert decode_owned(subscription) == {"t": (1, 4)}
    assert has_user_data(assigned + field) == bool(user_data)
    decode_owned(subscription[:cut] + junk)
    has_user_data(assigned[:cut] + junk)
