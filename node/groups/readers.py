"""Finds which consumer groups of a `__groups` partition read some partitions, and where they are. Reads only."""

from typing import NamedTuple

from quorumlog.common.findings.archives import Report, is_archive_group, reported_offsets
from quorumlog.common.mirrors.holds import is_mirror_group
from quorumlog.node.groups import subscribed
from quorumlog.node.groups.group import CommittedOffset, Group
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.groups.throw_away import Standing, standing_of
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.proto.internal_pb2 import GroupReader, ReadersAnswer, ReadersQuery


class _Row(NamedTuple):
    offset: int
    group: Group
    committed: CommittedOffset | None
    has_members: bool
    """Whether one subscribes to this topic. The group may have moved on to others."""


class _Class(NamedTuple):
    """Of each class of groups, an answer has only the one that is furthest behind."""

    name: str
    """Set for a group that is a class of its own."""
    standing: Standing
    is_copy: bool


def find_readers(state: GroupsState, query: ReadersQuery) -> ReadersAnswer:
    """Answer a query. A group needs all of a partition in which it has no position, but holds that only softly."""
    asked = {
        topic.topic_id: [TopicPartition(topic.topic_id, number) for number in topic.partitions]
        for topic in query.topics
    }
    ids_by_name = {topic.name: topic.topic_id for topic in query.topics}
    lowest: dict[_Class, dict[TopicPartition, _Row]] = {}
    for group in state.groups.values():
        if group.share or not (topic_ids := asked.keys() & subscribed.topics_of(group, ids_by_name)):
            continue
        standing = standing_of(group, state.hours)
        if standing is Standing.THROW_AWAY and not group.offsets:
            continue
        is_archiver = is_archive_group(group.name)  # it leaves its own group out, so that one must not stand for others
        alone = group.name if query.every or is_archiver or is_mirror_group(group.name) else ""
        # An archiver copies every partition from its start.
        without_position = standing if is_archiver else max(standing, Standing.NO_POSITION)
        with_members = subscribed.with_members(group, ids_by_name) if group.size else set()
        for topic_id in sorted(topic_ids):
            is_copy = subscribed.is_copy(group, topic_id)
            positioned = lowest.setdefault(_Class(alone, standing, is_copy), {})
            unpositioned = lowest.setdefault(_Class(alone, without_position, is_copy), {})
            for partition in asked[topic_id]:
                position = group.position(partition)
                committed = group.offsets.get(partition)
                rows = unpositioned if position is None else positioned
                offset = 0 if position is None or (is_archiver and _is_of_another_log(committed)) else position
                if partition not in rows or offset < rows[partition].offset:
                    rows[partition] = _Row(offset, group, committed, topic_id in with_members)
    answer = ReadersAnswer()
    for alike, rows in lowest.items():
        for partition, row in rows.items():
            answer.readers.append(_to_wire(partition, row, alike.standing, alike.is_copy))
    for name in query.share_groups:
        if name in state.groups:
            answer.share_standings[name] = standing_of(state.groups[name], state.hours)
    return answer


def _is_of_another_log(committed: CommittedOffset | None) -> bool:
    """Whether a restore or a mirror has brought an archiver's commit. Its archive may then differ from this log."""
    return committed is not None and not committed.leader_epoch and bool(Report.from_metadata(committed.metadata).path)


def _to_wire(partition: TopicPartition, row: _Row, standing: int, is_copy: bool) -> GroupReader:
    reader = GroupReader(
        group=row.group.name,
        partition=partition.stored(),
        offset=row.offset,
        leader_epoch=0 if row.committed is None else row.committed.leader_epoch or 0,
        standing=standing,
        has_members=row.has_members,
        is_copy=is_copy,
    )
    if row.committed is not None and is_archive_group(row.group.name):
        stored = reported_offsets(row.committed.metadata, row.committed.offset)
        trims = Report.from_metadata(row.committed.metadata).trims
        if stored or trims:
            reader.archived.trims = trims
            reader.archived.partition = partition.partition
            reader.archived.first_offset = stored.start
            reader.archived.end_offset = stored.stop
    return reader
