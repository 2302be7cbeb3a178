"""For how long the members of consumer groups have had records to read without committing any."""

from collections.abc import Mapping
from typing import NamedTuple

from quorumlog.proto import client_pb2 as pb
from quorumlog.records import TopicPartition
from quorumlog.tools.diagnosis.consumers import GroupProgress
from quorumlog.tools.diagnosis.sample import Sample


class _Watched(NamedTuple):
    """A consumer group at its latest sample."""

    progress: GroupProgress
    since: Mapping[str, float]
    """By member id: the time of the first sample from which it is stalled; else that of the latest."""


class Stalls:
    """Follows successive samples. A pause between two does no harm, since any progress shows in the offsets."""

    def __init__(self) -> None:
        self._groups: dict[str, _Watched] = {}

    def add(self, sample: Sample) -> None:
        """Take the next sample."""
        if sample.examination.coordinated.complete:
            self._groups = {name: one for name, one in self._groups.items() if name in sample.groups}
        for name, group in sample.groups.items():
            since = {member.member_id: sample.at for member in group.members}
            if (before := self._groups.get(name)) is not None:
                stalled = (one.member_id for one in group.members if is_stalled(one, before.progress, group))
                since |= {member_id: before.since[member_id] for member_id in stalled}
            self._groups[name] = _Watched(group, since)

    def seconds(self, group: str, member: pb.GroupMember, now: float) -> float:
        """At least how long a member has committed nothing. Its coordinator knows that only after a first commit."""
        since = self._groups[group].since.get(member.member_id, now) if group in self._groups else now
        return max(now - since, member.commit_age_ms / 1000)


def is_stalled(member: pb.GroupMember, before: GroupProgress, after: GroupProgress) -> bool:
    """Judged per member, not per partition, because a busy member serves its partitions in turn."""
    owned = owned_by(member)
    return (
        any(one.member_id == member.member_id and owned_by(one) == owned for one in before.members)
        and any(before.lags.get(place) and after.lags.get(place) for place in owned)
        and all(before.offsets.get(place) == after.offsets.get(place) for place in owned)
    )


def owned_by(member: pb.GroupMember) -> list[TopicPartition]:
    """The partitions that a member reads."""
    return [TopicPartition(place.topic, place.partition) for place in member.owned]
