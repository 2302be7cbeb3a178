"""Stores and removes a group's starts: where it goes on in the partitions in which it has no commit.

A wrong start would skip records, so only these are stored (`broker/starts/` finds them):

- how many partitions a topic had when the group began to read it, since later ones start at 0;
- the offset of a partition that was seen empty, on which `earliest` and `latest` agree;
- the offset at which a member was seen to begin (`first_reads.py`).
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from quorumlog.node.groups.group import Group
from quorumlog.node.groups.kafka.embedded import decode_assignment
from quorumlog.node.groups.topics import TopicDirectory, TopicPartition
from quorumlog.proto.internal_pb2 import CommittedOffset, StoreStarts, TopicStarts


def store_starts(group: Group, found: StoreStarts) -> None:
    """Add what a coordinator has found. What is stored already stays, because it is earlier."""
    read = group.topic_ids()
    for chooser in found.choosers:
        if group.stored_start(partition := TopicPartition.of(chooser.partition)) is None:
            group.choosers[partition] = chooser
    for new in found.topics:
        # The group's offsets may have been deleted since the coordinator looked.
        if new.topic_id not in read and not (group.size and new.partitions):
            continue
        starts = group.starts.setdefault(new.topic_id, TopicStarts(topic_id=new.topic_id))
        starts.partitions = starts.partitions or new.partitions
        starts.mirrored &= not group.size
        for offsets, stored in (new.empty, starts.empty), (new.chosen, starts.chosen):
            for number, offset in offsets.items():
                if group.stored_start(TopicPartition(new.topic_id, number)) is None:
                    stored[number] = offset


def drop_abandoned_starts(group: Group) -> None:
    """Call after each change. Before the first commit, a start lasts only while its chooser keeps the partition.

    The next owner is told no start and chooses again, perhaps `earliest` where the last one chose `latest`.
    """
    if not group.choosers or group.has_committed():
        group.choosers.clear()
        return
    members = group.members.keys() if group.classic is None else group.classic.members.keys()
    classic_owners = {
        (topic, number): member_id
        for member_id, member in (() if group.classic is None else sorted(group.classic.members.items()))
        for topic, numbers in decode_assignment(member.assignment).items()
        for number in numbers
    }
    for partition, chooser in list(group.choosers.items()):
        owner = group.owners.get(partition) or classic_owners.get((chooser.topic, partition.partition))
        if chooser.member_id not in members or owner not in (None, chooser.member_id):
            del group.choosers[partition]
            if (starts := group.starts.get(partition.topic_id)) is not None:
                starts.chosen.pop(partition.partition, None)


def copy_start(group: Group, copied: CommittedOffset) -> None:
    """Store a start that a restore or a mirror has brought from another cluster, in which the group has committed."""
    topic_id = copied.partition.topic_id
    starts = group.starts.setdefault(topic_id, TopicStarts(topic_id=topic_id, mirrored=copied.mirrored))
    starts.chosen.pop(copied.partition.partition, None)
    starts.empty[copied.partition.partition] = copied.offset
    group.had_commits = True


def forget_starts(group: Group, partitions: Iterable[TopicPartition]) -> None:
    """Call before these partitions' commits are deleted. A group no longer reads a topic in which none is left."""
    forgotten = set(partitions)
    if not group.starts or not forgotten:
        return
    group.had_commits = group.has_committed()
    still_read = {one.topic_id for one in group.offsets.keys() - forgotten}
    numbers = defaultdict[bytes, list[int]](list)
    for topic_id, number in forgotten:
        numbers[topic_id].append(number)
    for topic_id in numbers.keys() & group.starts.keys():
        if topic_id in still_read:
            _forget_some(group.starts[topic_id], numbers[topic_id])
        else:
            del group.starts[topic_id]
            group.missed = {place: one for place, one in group.missed.items() if place.topic_id != topic_id}
    if not still_read and not group.starts:
        group.had_commits = False


def _forget_some(starts: TopicStarts, numbers: list[int]) -> None:
    if starts.partitions:
        # An added partition has its start by its number alone, so those that keep theirs now need an entry.
        for added in range(starts.partitions, max(numbers) + 1):
            starts.empty.setdefault(added, 0)
        starts.partitions = max(starts.partitions, max(numbers) + 1)
    for number in numbers:
        starts.empty.pop(number, None)
        starts.chosen.pop(number, None)


def valid_starts(group: Group, topics: TopicDirectory) -> Iterator[tuple[TopicPartition, int]]:
    """The starts from which a group would go on, in the topics that exist, in order."""
    if not group.starts or not group.has_committed():
        return
    for topic_id, starts in sorted(group.starts.items()):
        if (topic := topics.by_id(topic_id)) is None:
            continue
        added = range(starts.partitions or topic.partitions, topic.partitions)
        for number in sorted({*starts.empty, *starts.chosen, *added}):
            partition = TopicPartition(topic_id, number)
            if (start := group.start(partition)) is not None:
                yield partition, start
