"""The state machine of `__groups`: epochs, who owns what, and whose commits count."""

from unittest.mock import Mock

import pytest

from quorumlog.node.groups import state
from quorumlog.node.groups.group import CommittedOffset, Group, stored_offset
from quorumlog.node.groups.state import CHANGED_GROUPS, GroupChange, GroupsState, Result
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.util.state_machine import UnknownCommand
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from tests.node.groups.script import ORDERS, P0, P1, P2, P3, Script


def refused(result: Result) -> str:
    """The code, where the whole command is refused: with a message and a fix."""
    assert isinstance(result, pb.Error), result
    assert result.message
    assert result.hint
    return pb.ErrorCode.Name(result.code)


def changed(result: Result) -> tuple[str, ...]:
    assert isinstance(result, GroupChange), result
    return result.changed


def test_a_first_target_gives_everything_at_once() -> None:
    script = Script()
    script.join("a", "b")
    assert (script.group.group_epoch, script.group.target_epoch) == (2, 0)
    assert script.group.describe_state() == "assigning"
    assert changed(script.target(a=[P0], b=[P1])) == ("a", "b")
    assert script.group.owners == {P0: "a", P1: "b"}
    assert script.group.members["a"].owned == {P0: 2}
    assert script.group.describe_state() == "stable"


def test_a_partition_moves_only_after_its_owner_released_it_and_the_others_never_pause() -> None:
    script = Script()
    script.join("a")
    script.target(a=[P0, P1])
    script.join("b")
    assert changed(script.target(a=[P0], b=[P1])) == ("a",), "b has nothing to hear yet"
    assert script.group.members["a"].releasing() == [P1]
    assert script.group.owners[P1] == "a"
    assert script.codes(script.commit("a", 1, P0, P1)) == {}, "what is being released may still be committed"
    assert changed(script.release("a", 2, P1)) == ("a", "b")
    assert script.group.owners == {P0: "a", P1: "b"}
    assert script.group.members["a"].owned == {P0: 1}, "untouched since its first epoch"
    assert script.group.members["b"].owned == {P1: 2}
    assert script.codes(script.commit("a", 2, P0, P1)) == {P1: "PARTITION_NOT_OWNED"}


def test_the_removal_of_the_owner_frees_its_partitions_for_whoever_waits_for_them() -> None:
    script = Script()
    script.join("a")
    script.target(a=[P0, P1])
    script.join("b")
    script.target(a=[P0], b=[P1])
    result = script.remove("a")
    assert isinstance(result, GroupChange)
    assert (result.removed, result.changed) == (("a",), ("b",))
    assert script.group.owners == {P1: "b"}, "P0 is in nobody's target until there is a new one"
    assert script.group.group_epoch == 3
    assert refused(script.commit("a", 2, P0)) == "UNKNOWN_MEMBER"
    script.target(b=[P0, P1])
    assert script.group.owners == {P0: "b", P1: "b"}


def test_commits_count_between_the_epoch_of_the_gift_and_the_present_one() -> None:
    script = Script()
    script.join("a", "b")
    script.target(a=[P0], b=[P1])
    script.remove("b")
    script.target(a=[P0, P1])
    assert script.group.members["a"].owned == {P0: 2, P1: 3}
    assert script.codes(script.commit("a", 2, P0, P1)) == {P1: "STALE_MEMBER_EPOCH"}
    assert script.codes(script.commit("a", 3, P0, P1)) == {}
    assert script.codes(script.commit("a", 4, P0, P1)) == {P0: "STALE_MEMBER_EPOCH", P1: "STALE_MEMBER_EPOCH"}
    assert script.codes(script.commit("a", 1, P0, P2)) == {P0: "STALE_MEMBER_EPOCH", P2: "PARTITION_NOT_OWNED"}


def test_what_is_late_from_an_earlier_stint_is_refused_when_the_partition_has_come_back() -> None:
    script = Script()
    script.join("a")
    script.target(a=[P0])
    script.join("b")
    script.target(b=[P0])
    script.release("a", 2, P0)
    script.target(a=[P0])
    script.release("b", 3, P0)
    assert script.group.owners == {P0: "a"}
    for late_epoch in (1, 2):
        assert script.codes(script.commit("a", late_epoch, P0)) == {P0: "STALE_MEMBER_EPOCH"}
    assert changed(script.release("a", 2, P0)) == (), "a release from the earlier stint releases nothing"
    assert script.codes(script.commit("a", 3, P0)) == {}


def test_a_partition_that_comes_back_before_it_was_released_begins_a_new_stint() -> None:
    script = Script()
    script.join("a")
    script.target(a=[P0, P1])
    script.join("b")
    script.target(a=[P0], b=[P1])
    assert changed(script.target(a=[P0, P1])) == ("a",)
    assert script.group.members["a"].owned == {P0: 1, P1: 3}
    assert script.codes(script.commit("a", 3, P0, P1)) == {}
    assert script.codes(script.commit("a", 1, P0, P1)) == {P1: "STALE_MEMBER_EPOCH"}


def test_a_release_that_crosses_with_the_partition_on_its_way_back_changes_nothing() -> None:
    script = Script()
    script.join("a")
    script.target(a=[P0])
    script.join("b")
    script.target(b=[P0])
    script.target(a=[P0])
    assert changed(script.release("a", 2, P0)) == ()
    assert script.group.members["a"].owned == {P0: 3}


def test_a_target_that_is_no_newer_than_the_one_in_force_is_refused() -> None:
    script = Script()
    script.join("a")
    script.target(a=[P0])
    decided_on = script.group.group_epoch
    script.join("b")
    before = script.state.digest()
    assert refused(script.target(decided_on, a=[P0, P1])) == "STALE_MEMBER_EPOCH"
    assert script.state.digest() == before


def test_a_second_target_for_the_same_members_is_an_epoch_of_its_own() -> None:
    script = Script()
    script.join("a")
    script.target(a=[P0])
    assert changed(script.target(a=[P0, P1])) == ("a",)
    assert (script.group.group_epoch, script.group.target_epoch) == (2, 2)
    assert script.group.members["a"].owned == {P0: 1, P1: 2}


@pytest.mark.parametrize(
    "targets",
    [{"a": [P0], "x": [P1]}, {"a": [P0, P0]}, {"a": [P0], "b": [P0]}],
    ids=["stranger", "twice", "two owners"],
)
def test_an_inconsistent_target_changes_nothing(targets: dict[str, list[TopicPartition]]) -> None:
    script = Script()
    script.join("a", "b")
    before = script.state.digest()
    assert refused(script.target(**targets)) == "INVALID_REQUEST"
    assert script.state.digest() == before


def test_joining_again_changes_the_epoch_only_with_the_subscription() -> None:
    script = Script()
    script.join("a")
    script.join("a")
    assert script.group.group_epoch == 1
    script.join("a", topics=("clicks", "orders", "orders"))
    assert script.group.group_epoch == 2
    assert script.group.members["a"].topics == ("clicks", "orders")


@pytest.mark.parametrize("command", [{"topics": ["orders"]}, {"member_id": "a"}], ids=["no id", "no topics"])
def test_a_member_without_id_or_topics_is_refused_and_makes_no_group(command: dict[str, object]) -> None:
    script = Script()
    assert refused(script.apply(add_member=internal_pb2.AddMember(**command))) == "INVALID_REQUEST"  # type: ignore[arg-type]
    assert script.state.groups == {}


def test_strangers_are_told_so() -> None:
    script = Script()
    assert refused(script.remove("a")) == "UNKNOWN_GROUP"
    assert refused(script.commit("a", 1, P0)) == "UNKNOWN_MEMBER"
    assert refused(script.release("a", 1, P0)) == "UNKNOWN_MEMBER"
    assert refused(script.apply(set_target=internal_pb2.SetTarget())) == "UNKNOWN_GROUP"
    assert refused(script.apply(delete_group=internal_pb2.DeleteGroup())) == "UNKNOWN_GROUP"
    script.join("b")
    assert refused(script.remove("a")) == "UNKNOWN_MEMBER"
    assert refused(script.release("b", 9, P0)) == "STALE_MEMBER_EPOCH"


def test_commits_without_membership_count_only_while_nobody_is_a_member() -> None:
    script = Script()
    assert script.codes(script.commit("", 0, P0, offset=4)) == {}
    assert script.group.offsets[P0] == CommittedOffset(4, 3, "note", 1000)
    script.join("a")
    assert refused(script.commit("", 0, P0)) == "GROUP_NOT_EMPTY"
    script.remove("a")
    assert script.codes(script.commit("", 0, P0, offset=9)) == {}
    assert script.group.offsets[P0].offset == 9


def test_a_group_with_members_is_not_deleted_and_an_empty_one_goes_with_its_offsets() -> None:
    script = Script()
    script.join("a")
    assert refused(script.apply(delete_group=internal_pb2.DeleteGroup())) == "GROUP_NOT_EMPTY"
    script.remove("a")
    script.commit("", 0, P0)
    assert script.group.describe_state() == "empty"
    script.apply(delete_group=internal_pb2.DeleteGroup())
    assert script.state.groups == {}


def test_offsets_belong_to_one_topic_and_not_to_a_later_one_of_its_name() -> None:
    script = Script()
    script.commit("", 0, P0, offset=4)
    assert TopicPartition(b"orders--again---", 0) not in script.group.offsets


def test_offsets_of_a_deleted_topic_can_be_forgotten_under_running_members() -> None:
    script = Script()
    script.commit("", 0, P0, P1)
    script.join("a")
    script.commit("", 0, P0, offset=-1)
    assert list(script.group.offsets) == [P1]
    other = Script("nobody")
    assert refused(other.commit("", 0, P0, offset=-1)) == "UNKNOWN_GROUP"


def test_an_unknown_leader_epoch_stays_unknown() -> None:
    script = Script()
    unknown = internal_pb2.CommitOffsets(offsets=[stored_offset(P0, CommittedOffset(4, None, "", 5))])
    script.apply(commit_offsets=unknown)
    restored = GroupsState()
    restored.restore(script.state.snapshot())
    assert restored.groups["billing"].offsets[P0] == CommittedOffset(4, None, "", 5)


def test_state_replay_and_snapshot_are_one() -> None:
    script = Script()
    script.commit("", 0, P3)
    script.join("a", "b")
    script.target(a=[P0, P1], b=[P2])
    script.commit("a", 2, P0)
    script.join("c")
    script.target(a=[P0], b=[P2], c=[P1])
    script.commit("b", 2, P2)
    replayed = GroupsState()
    for index, payload in enumerate(script.payloads, start=1):
        replayed.apply(index, replayed.decode(payload))
    restored = GroupsState()
    restored.restore(script.state.snapshot())
    restored.check_invariants()
    assert replayed.snapshot() == restored.snapshot() == script.state.snapshot()
    script.release("a", 3, P1)
    restored.apply(99, restored.decode(script.payloads[-1]))
    assert restored.digest() == script.state.digest()


def test_groups_that_come_and_fall_idle_do_not_wait_for_the_next_snapshot_to_be_encoded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Between two of them they may be thousands, and all replicas take theirs at the same index."""
    script = Script()
    for number in range(2 * CHANGED_GROUPS):
        script.name = f"job-{number}"
        script.commit("", 0, P0, P1, P2)
        if number % 10 == 0:
            script.apply(delete_group=internal_pb2.DeleteGroup())
    encode = Mock(wraps=state._encode)
    monkeypatch.setattr(state, "_encode", encode)
    script.state.snapshot()
    assert encode.call_count <= CHANGED_GROUPS + 1


def test_small_commits_of_large_groups_do_not_have_them_encoded_again_and_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state, "CHANGED_GROUPS", 1)
    monkeypatch.setattr(GroupsState, "check_invariants", lambda _: None)  # which encodes as well
    script, names = Script(), ("billing", "mailing")
    for script.name in names:
        script.join("a")
        script.target(a=[TopicPartition(ORDERS, number) for number in range(100)])
    encode = Mock(wraps=state._encode)
    monkeypatch.setattr(state, "_encode", encode)
    for script.name in names * 100:
        script.commit("a", 1, P0)
    assert encode.call_count <= 2


def test_a_snapshot_encodes_those_groups_alone_that_have_changed_since_the_one_before(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    encoded: list[str] = []
    stored = Group.stored

    def noted(group: Group) -> internal_pb2.GroupState:
        encoded.append(group.name)
        return stored(group)

    script = Script()
    for script.name in ("billing", "mailing", "packing"):
        script.commit("", 0, P0)
    script.state.snapshot()
    script.commit("", 0, P1)
    restored = GroupsState()
    monkeypatch.setattr(Group, "stored", noted)
    restored.restore(script.state.snapshot())
    assert encoded == ["packing"]
    assert restored.snapshot() == script.state.snapshot()
    assert encoded == ["packing"]


@pytest.mark.parametrize(
    "payload", [b"", b"\xff\xff", b"\x0a\x01a", b"\x0a\x01a\xfa\x07\x00", b"\x12\x04\xfa\x07\x01x"]
)
def test_what_this_version_does_not_know_stops_the_group(payload: bytes) -> None:
    with pytest.raises(UnknownCommand):
        GroupsState().decode(payload)
