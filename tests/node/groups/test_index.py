"""Which groups routine work visits. The random tests check the index through `GroupsState.check_invariants`."""

from quorumlog.node.groups.state import GroupsState
from quorumlog.proto.internal_pb2 import GroupCommand


def commit(state, group, topic_id, offset=1, at_ms=0):
    stored = {"partition": {"topic_id": topic_id}, "offset": offset, "committed_at_ms": at_ms}
    state.apply(0, GroupCommand(group=group, commit_offsets={"offsets": [stored]}))


def test_empty_groups_are_in_the_order_of_their_last_use_also_after_a_restart():
    state, restarted = GroupsState(), GroupsState()
    for at_ms, group in enumerate("acbad"):
        commit(state, group, b"t", at_ms=at_ms)
    commit(state, "d", b"t", offset=-1)
    restarted.restore(state.snapshot())
    assert list(state.index.empty) == list(restarted.index.empty) == list("dcba")


def test_a_deleted_topic_costs_one_lookup_per_topic_and_is_found_until_its_offsets_are_gone():
    state, asked = GroupsState(), []

    def stale():
        asked.clear()
        return [one.name for one in state.index.with_deleted_topics(lambda id_: asked.append(id_) or id_ == b"kept")]

    for number in range(100):
        commit(state, str(number), b"kept")
    commit(state, "7", b"deleted")
    assert stale() == stale() == ["7"]
    commit(state, "7", b"deleted", offset=-1)
    assert stale() == stale() == []
    assert asked == [b"kept"]
