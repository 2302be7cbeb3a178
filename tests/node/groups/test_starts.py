"""How long a start lasts that a member has chosen, and how it is found."""

import pytest

from quorumlog.node.groups.kafka.embedded import CONSUMER, encode_assignment
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.proto.internal_pb2 import GroupCommand

TOPIC_ID = bytes(range(16))
PARTITIONS = [TopicPartition(TOPIC_ID, number) for number in range(3)]


def assign(state, **numbers_by_member):
    command = GroupCommand(group="g")
    command.set_classic.protocol_type = CONSUMER
    for member_id, numbers in numbers_by_member.items():
        command.set_classic.members[member_id].assignment = encode_assignment({"t": numbers})
    state.apply(0, command)


def commit(state):
    command = GroupCommand(group="g")
    command.kafka_commit.member_id = "old"
    command.kafka_commit.offsets.add(partition=PARTITIONS[0].stored(), offset=6)
    state.apply(0, command)


@pytest.mark.parametrize(("commits_first", "expected"), [(False, [5, None]), (True, [5, 5])])
def test_a_handover_before_the_first_commit_drops_only_the_starts_that_change_hands(commits_first, expected):
    state = GroupsState()
    assign(state, old=[0, 1, 2])
    command = GroupCommand(group="g")
    command.store_starts.topics.add(topic_id=TOPIC_ID, partitions=3, chosen={1: 5, 2: 5})
    for partition in PARTITIONS[1:]:
        command.store_starts.choosers.add(partition=partition.stored(), topic="t", member_id="old")
    state.apply(0, command)
    if commits_first:
        commit(state)
    assign(state, old=[], new=[])
    assign(state, old=[0, 1], new=[2])
    commit(state)
    assert [state.groups["g"].start(partition) for partition in PARTITIONS[1:]] == expected
    assert not state.groups["g"].choosers
