"""Which partitions a group needs, and how it stands, as its hours pass."""

from quorumlog.node.groups.group import CommittedOffset, Group, stored_offset
from quorumlog.node.groups.readers import find_readers
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.groups.throw_away import PRESENT_HOURS, Standing, continues
from quorumlog.proto.internal_pb2 import ClassicState, GroupCommand, ReadersQuery
from tests.node.groups.script import ORDERS, P0, Script


def pass_hours(script, hours):
    for _ in range(hours):
        script.state.apply(0, GroupCommand(expire_groups={"retention_hours": 2**32 - 1}))


def commit_by_hand(script):
    offsets = [stored_offset(P0, CommittedOffset(7, None, "", 0))]
    commit = {"generation": -1, "offsets": offsets}
    state = script.state
    has_returned = any(continues(one, GroupCommand(kafka_commit=commit), state.hours) for one in state.groups.values())
    script.apply(kafka_commit=commit, notes_use=True, continues=has_returned)


def needed(script):
    """The offsets and standings by partition, according to a replica that has started from a snapshot."""
    state = GroupsState()
    state.restore(script.state.snapshot())
    query = ReadersQuery(topics=[{"topic_id": ORDERS, "name": "orders", "partitions": [0, 1]}])
    return {one.partition.partition: (one.offset, one.standing) for one in find_readers(state, query).readers}


def test_a_named_group_holds_its_position_firmly_and_a_partition_without_one_softly():
    script = Script()
    commit_by_hand(script)
    pass_hours(script, 1000)
    assert needed(script) == {0: (7, Standing.FIRM), 1: (0, Standing.NO_POSITION)}


def test_a_random_name_without_members_is_present_for_a_day_and_lasting_once_it_returns():
    script = Script("job-1234567890")
    standings = []
    for hours in PRESENT_HOURS, PRESENT_HOURS + 1, 1000:
        commit_by_hand(script)
        pass_hours(script, hours)
        standings.append(needed(script)[0][1])
    assert standings == [Standing.FIRM, Standing.THROW_AWAY, Standing.FIRM]


def test_only_a_new_member_of_a_group_with_commits_continues():
    group = Group("g", classic=ClassicState(members={"a": {}}))
    same = GroupCommand(set_classic={"members": {"a": {}}})
    more = GroupCommand(set_classic={"members": {"a": {}, "b": {}}})
    assert not continues(group, more, 0)
    group.offsets[P0] = CommittedOffset(7, None, "", 0)
    assert (continues(group, same, 0), continues(group, more, 0)) == (False, True)
