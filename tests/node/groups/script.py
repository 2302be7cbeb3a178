"""Applies commands to the state of one group."""

from quorumlog.node.groups.group import CommittedOffset, Group, stored_offset
from quorumlog.node.groups.state import GroupChange, GroupsState, Result
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2

ORDERS = b"orders--orders--"
P0, P1, P2, P3 = (TopicPartition(ORDERS, number) for number in range(4))


class Script:
    """Applies commands to one group the way a replica does: encoded, decoded, applied, and checked."""

    def __init__(self, group: str = "billing") -> None:
        self.name = group
        self.state = GroupsState()
        self.payloads: list[bytes] = []

    @property
    def group(self) -> Group:
        return self.state.groups[self.name]

    def apply(self, **command: object) -> Result:
        payload = internal_pb2.GroupCommand(group=self.name, **command).SerializeToString()  # type: ignore[arg-type]
        self.payloads.append(payload)
        result = self.state.apply(len(self.payloads), self.state.decode(payload))
        self.state.check_invariants()
        return result

    def join(self, *member_ids: str, topics: tuple[str, ...] = ("orders",)) -> None:
        for member_id in member_ids:
            command = internal_pb2.AddMember(member_id=member_id, topics=topics, session_timeout_ms=1000)
            assert isinstance(self.apply(add_member=command), GroupChange)

    def remove(self, *member_ids: str) -> Result:
        return self.apply(remove_members=internal_pb2.RemoveMembers(member_ids=member_ids, reason="test"))

    def target(self, group_epoch: int | None = None, /, **targets: list[TopicPartition]) -> Result:
        command = internal_pb2.SetTarget(
            group_epoch=self.group.group_epoch if group_epoch is None else group_epoch,
            targets=[
                internal_pb2.MemberTarget(member_id=member_id, partitions=[each.stored() for each in partitions])
                for member_id, partitions in targets.items()
            ],
        )
        return self.apply(set_target=command)

    def release(self, member_id: str, member_epoch: int, *partitions: TopicPartition) -> Result:
        command = internal_pb2.ReleasePartitions(
            member_id=member_id, member_epoch=member_epoch, partitions=[each.stored() for each in partitions]
        )
        return self.apply(release_partitions=command)

    def commit(self, member_id: str, member_epoch: int, *partitions: TopicPartition, offset: int = 7) -> Result:
        committed = CommittedOffset(offset, 3, "note", 1000)
        command = internal_pb2.CommitOffsets(
            member_id=member_id,
            member_epoch=member_epoch,
            offsets=[stored_offset(each, committed) for each in partitions],
        )
        return self.apply(commit_offsets=command)

    def codes(self, result: Result) -> dict[TopicPartition, str]:
        assert isinstance(result, GroupChange), result
        return {partition: pb.ErrorCode.Name(error.code) for partition, error in result.refused}
