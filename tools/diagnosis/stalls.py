"""For how long the members of consumer groups have had records to read without committing any."""

from collections.abc import Mapping
from math import inf
from typing import NamedTuple

from quorumlog.proto import client_pb2 as pb
from quorumlog.records import TopicPartition
from quorumlog.tools.diagnosis.consumers import GroupProgress
from quorumlog.tools.diagnosis.sample import Sample


class _Stall(NamedTuple):
    """When a member stopped getting on, in monotonic seconds. For one that gets on, these are the last two samples."""

    after: float
    """The last sample before that; -inf if there was none."""
    since: float
    """The first sample with its present offsets and a lag."""


class _Watched(NamedTuple):
    """A consumer group at its latest sample."""

    at: float
    progress: GroupProgress
    stalls: Mapping[str, _Stall]
    """By member id."""


class Stalls:
    """Follows successive samples. A pause between two does no harm, since any progress shows in the offsets."""

    def __init__(self) -> None:
        self._groups: dict[str, _Watched] = {}

    def add(self, sample: Sample) -> None:
        """Take the next sample."""
        if sample.examination.coordinated.complete:
            self._groups = {name: one for name, one in self._groups.items() if name in sample.groups}
        for name, group in sample.groups.items():
            before = self._groups.get(name)
            stalls = {}
            for member in group.members:
                if before is not None and is_stalled(member, before.progress, group):
                    stalls[member.member_id] = before.stalls[member.member_id]
                else:
                    stalls[member.member_id] = _Stall(after=before.at if before else -inf, since=sample.at)
            self._groups[name] = _Watched(sample.at, group, stalls)

    def seconds(self, group: str, member: pb.GroupMember, now: float) -> float:
        """At least how long a member of the latest sample has committed nothing.

        The age of its last commit covers the time in which nobody watched. It does not count while it was seen idle.
        """
        stall = self._groups[group].stalls[member.member_id] if group in self._groups else _Stall(-inf, now)
        return max(now - stall.since, min(member.commit_age_ms / 1000, now - stall.after))


def is_stalled(member: pb.GroupMember, before: GroupProgress, after: GroupProgress) -> bool:
    """Judged per member, not per partition, because a busy member serves its partitions in turn."""
    owned = owned_by(member)
    return (
        any(one.member_id == member.member_id and owned_by(one) == owned for one in before.members)
        and any(before.lags.get(place) and after.lags.get(place) for place in owned)
        # A new group commits where it starts, which is no progress.
        and all(before.offsets.get(place, 0) == after.offsets.get(place, 0) for place in owned)
    )


def owned_by(member: pb.GroupMember) -> list[TopicPartition]:
    """The partitions that a member reads."""
    return [TopicPartition(place.topic, place.partition) for place in member.owned]
