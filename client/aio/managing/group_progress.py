"""How far a consumer group has read, also while some of its partitions have no leader."""

import asyncio
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from quorumlog.aio.archived import archive_reports
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.offsets import list_offsets, parting_offset
from quorumlog.common.findings.archives import only_archived
from quorumlog.common.text import first_few
from quorumlog.core.metadata import Topic
from quorumlog.descriptions import GroupOffset
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset, TopicPartition


@dataclass(frozen=True, slots=True)
class Unanswered:
    """A partition whose leader has not answered, with what the group's coordinator knows of it."""

    topic: str
    partition: int
    offset: int | None
    missed: int | None
    """None for a group whose positions are those of queues, which only their leaders know."""
    start: int | None = None


@dataclass(frozen=True, slots=True)
class Progress:
    """A group's progress in each partition of its topics."""

    known: list[GroupOffset]
    unanswered: list[Unanswered]

    def rows(self) -> list[dict[str, Any]]:
        """Return all partitions with the keys of a `GroupOffset`, and None for what is unknown."""
        rows = [asdict(one) for one in self.known]
        rows += [asdict(one) | dict.fromkeys(("high_watermark", "lag", "archived")) for one in self.unanswered]
        return sorted(rows, key=lambda row: (row["topic"], row["partition"]))

    def total(self, field: str) -> int | None:
        """Add up a field over all partitions; None if a part of it is unknown."""
        counts = [row[field] for row in self.rows()]
        return None if None in counts else sum(counts)

    def unknown(self, group: str) -> list[dict[str, Any]]:
        """Return what is unknown and why, as the console's API lists it."""
        places = [str(TopicPartition(one.topic, one.partition)) for one in self.unanswered]
        return (
            [{"what": f"the lag of {group}", "reason": f"no leader answers for {first_few(places)}"}] if places else []
        )


async def progress_of(
    cluster: Cluster, group: pb.DescribeGroupResponse, deadline: Deadline, leaders_seconds: float | None = None
) -> Progress:
    """Ask the leaders of a group's partitions.

    With `leaders_seconds`, those that have not answered by then are `unanswered`. Without it, they fail the call.
    """
    committed = {_place(one): Offset(one.offset, one.leader_epoch or None) for one in group.offsets if one.offset >= 0}
    starts = {_place(one): one.offset for one in group.starts}
    positions = committed | {place: Offset(start) for place, start in starts.items()}
    missed = {_place(one): one.records for one in group.missed}
    backlogs = {_place(one): one for one in group.backlogs}
    topics = {place.topic for place in (*committed, *missed, *backlogs)}
    topics |= set(group.topics)
    topics |= {topic for member in group.members for topic in member.topics}
    answers = await asyncio.gather(
        *(_in_topic(cluster, topic, positions, deadline, leaders_seconds) for topic in sorted(topics))
    )
    progress = Progress([], [])
    for place, at in (item for answer in answers for item in answer.items()):
        backlog = backlogs.get(place)
        if backlog is not None and backlog.offset >= 0 and at is not None:
            progress.known.append(replace(at, offset=backlog.offset, lag=backlog.unsettled, missed=backlog.missed))
        elif backlog is not None and leaders_seconds is not None:
            progress.unanswered.append(Unanswered(*place, offset=None, missed=None))
        elif at is None:
            offset = committed[place].offset if place in committed else None
            progress.unanswered.append(Unanswered(*place, offset, missed.get(place, 0), starts.get(place)))
        elif place in starts:
            progress.known.append(replace(at, offset=None, start=starts[place], missed=missed.get(place, 0)))
        else:
            progress.known.append(replace(at, missed=missed.get(place, 0)))
    return progress


def _place(entry: Any) -> TopicPartition:
    return TopicPartition(entry.partition.topic, entry.partition.partition)


async def _in_topic(
    cluster: Cluster,
    name: str,
    committed: Mapping[TopicPartition, Offset],
    deadline: Deadline,
    leaders_seconds: float | None,
) -> dict[TopicPartition, GroupOffset | None]:
    """None stands for a partition that is unanswered."""
    try:
        topic = await cluster.topic(name, deadline.left())
        if leaders_seconds is None:
            ends = await list_offsets(cluster, topic, None, "latest", deadline)
        else:
            ends = await list_offsets(cluster, topic, None, "latest", Deadline(leaders_seconds), skip_unanswered=True)
        starts = await list_offsets(cluster, topic, list(ends), "earliest", deadline, or_estimate=True)
        is_behind = any(
            committed.get(TopicPartition(name, partition), start).offset < start.offset
            for partition, start in starts.items()
        )
        reports = await archive_reports(cluster, name, deadline) if is_behind else []

        async def in_partition(place: TopicPartition) -> GroupOffset | None:
            if (end := ends.get(place.partition)) is None:
                return None
            start = starts[place.partition].offset
            at = committed.get(place)
            unread = 0 if at is None else await _first_unread(cluster, topic, place.partition, at, end, deadline)
            lag = max(0, end.offset - max(unread, start))  # deleted records are no lag
            if at is None:
                return GroupOffset(*place, None, end.offset, lag)
            stored = [range(one.first_offset, one.end_offset) for one in reports if one.partition == place.partition]
            older = len(only_archived(stored, start, unread))
            return GroupOffset(*place, at.offset, end.offset, lag + older, archived=older)

        places = [TopicPartition(name, partition) for partition in range(len(topic.leaders))]
        return dict(zip(places, await asyncio.gather(*map(in_partition, places)), strict=True))
    except QuorumlogError as error:
        if error.code == "UNKNOWN_TOPIC":
            return {}  # deleted; its committed offsets mean nothing any more
        raise


async def _first_unread(
    cluster: Cluster, topic: Topic, partition: int, committed: Offset, end: Offset, deadline: Deadline
) -> int:
    """Return the committed offset, or the earlier one at which a recovery has replaced the log since."""
    if committed.leader_epoch in (None, end.leader_epoch):
        return committed.offset
    beyond = Offset(end.offset + 1, committed.leader_epoch)
    parted = await parting_offset(cluster, topic, partition, beyond, deadline)
    return committed.offset if parted is None else min(committed.offset, parted)
