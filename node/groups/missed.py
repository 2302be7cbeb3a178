"""Counts the records that were deleted before a consumer group had committed them.

The count is stored with the group, because its consumers move on by themselves, and its lag then tells nothing.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from quorumlog.common.findings.archives import is_archive_group
from quorumlog.common.mirrors.holds import is_mirror_group
from quorumlog.node.groups.group import Group
from quorumlog.node.groups.subscribed import is_copy, topics_of
from quorumlog.node.groups.topics import TopicDirectory, TopicPartition, to_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import CommittedOffset, DeletedRecords, MissedRecords

RECENT_SECONDS: Final = 86_400
"""For how long a loss is a warning."""


class Overtaken(NamedTuple):
    """Deleted offsets that a group has not committed, and that are not counted yet."""

    group: Group
    partition: TopicPartition
    offsets: range


def find_overtaken(groups: Iterable[Group], deleted: DeletedRecords) -> Iterator[Overtaken]:
    """A group without a commit in a partition of its topics misses all of it, as its lag says too."""
    ids_by_name = {topic.name: topic.topic_id for topic in deleted.topics}
    for group in groups:
        if group.share or is_archive_group(group.name) or is_mirror_group(group.name):
            continue  # a share group counts in its queues, and an archiver or mirror records its own gaps
        topic_ids = topics_of(group, ids_by_name)
        for topic in deleted.topics:
            if topic.topic_id not in topic_ids or is_copy(group, topic.topic_id):
                continue
            for one in topic.partitions:
                partition = TopicPartition(topic.topic_id, one.partition)
                position = group.position(partition)
                start = one.start if position is None else position
                if partition in group.missed:
                    start = max(start, group.missed[partition].end)
                if start < one.end:
                    yield Overtaken(group, partition, range(start, one.end))


def count_missed(overtaken: Overtaken, now_ms: int) -> None:
    """Add the offsets to the group's count."""
    group, partition, offsets = overtaken
    missed = group.missed.setdefault(partition, MissedRecords(partition=partition.stored()))
    if offsets.start > missed.end:
        missed.start = offsets.start
    missed.end = offsets.stop
    missed.records += len(offsets)
    missed.counted_at_ms = now_ms


def discount_processed(group: Group, commits: Iterable[CommittedOffset]) -> None:
    """A commit among the deleted offsets shows that a consumer had those records, from its buffer or an archive."""
    for commit in commits:
        partition = TopicPartition.of(commit.partition)
        missed = group.missed.get(partition)
        accepted = group.offsets.get(partition)
        if missed is None or accepted is None or accepted.offset <= missed.start:
            continue
        if accepted.offset < missed.end:  # from there on, it may have skipped them
            missed.records -= accepted.offset - missed.start
        missed.start = min(accepted.offset, missed.end)


def describe_missed(group: Group, topics: TopicDirectory, now_ms: int) -> list[pb.GroupMissed]:
    """Return the group's counts, without those of deleted topics."""
    return [
        pb.GroupMissed(
            partition=to_wire(topics, partition),
            records=missed.records,
            is_recent=now_ms < missed.counted_at_ms + RECENT_SECONDS * 1000,
        )
        for partition, missed in sorted(group.missed.items())
        if topics.by_id(partition.topic_id) is not None
    ]
