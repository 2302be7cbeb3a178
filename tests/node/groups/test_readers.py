"""Which partitions a group needs, and how it stands, as its hours pass."""

from quorumlog.node.groups.group import PAUSE_HOURS, PROOF_HOURS, CommittedOffset, stored_offset
from quorumlog.node.groups.readers import find_readers
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.groups.throw_away import Standing, standing_of
from quorumlog.proto.internal_pb2 import GroupCommand, ReadersQuery
from tests.node.groups.script import ORDERS, P0, Script

WEEK_HOURS = 168


def pass_hours(script, hours):
    for _ in range(hours):
        script.state.apply(0, GroupCommand(expire_groups={"retention_hours": 2**32 - 1}))


def commit_by_hand(script):
    offsets = [stored_offset(P0, CommittedOffset(7, None, "", 0))]
    script.apply(kafka_commit={"generation": -1, "offsets": offsets}, notes_use=True)


def needed(script):
    """The offsets by partition, according to a replica that has started from a snapshot."""
    state = GroupsState()
    state.restore(script.state.snapshot())
    query = ReadersQuery(topics=[{"topic_id": ORDERS, "name": "orders", "partitions": [0, 1]}])
    return {one.partition.partition: one.offset for one in find_readers(state, query, WEEK_HOURS).readers}


def test_a_consumer_that_runs_on_one_partition_does_not_hold_the_others():
    script = Script()
    for _ in range(2):  # after a pause, the other partition may be its own, and have a backlog
        commit_by_hand(script)
        assert needed(script) == {0: 7, 1: 0}
        pass_hours(script, PROOF_HOURS)
        commit_by_hand(script)
        assert needed(script) == {0: 7}
        pass_hours(script, PAUSE_HOURS + 1)
        assert needed(script) == {0: 7, 1: 0}


def test_a_member_needs_all_partitions_of_a_group_that_had_none():
    script = Script()
    commit_by_hand(script)
    pass_hours(script, PROOF_HOURS)
    commit_by_hand(script)
    script.apply(add_member={"member_id": "a", "topics": ["orders"]}, notes_use=True)
    assert needed(script) == {0: 7, 1: 0}


def test_a_brief_group_stops_no_topic_just_before_it_is_a_throw_away_one():
    script = Script("run-x7Kq")
    script.apply(add_member={"member_id": "a", "topics": ["orders"]}, notes_use=True)
    script.apply(remove_members={"member_ids": ["a"]}, notes_use=True)
    standings = []
    for hours in WEEK_HOURS // 2, WEEK_HOURS // 2 - 2, 3:
        pass_hours(script, hours)
        standings.append(standing_of(script.group, script.state.hours, WEEK_HOURS))
    assert standings == [Standing.FIRM, Standing.UNPROVEN, Standing.THROW_AWAY]
