"""Counts what a group has not read, by asking the leaders of its topics."""

from functools import partial

from quorumlog.node.broker.share_groups.positions import PositionCalls, Positions
from quorumlog.node.broker.share_groups.service import ShareGroupsHandler
from quorumlog.node.groups.group import Group
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.share_groups import all_queues
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.util.tasks import Callback, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import PositionQuery


class GroupBacklogs:
    """For one sweep over many groups. It remembers the logs' bounds, which can only make a backlog seem smaller."""

    def __init__(self, catalogue: Catalogue, positions: PositionCalls, share_groups: ShareGroupsHandler) -> None:
        self._catalogue = catalogue
        self._positions = positions
        self._share_groups = share_groups
        self._offsets: dict[bytes, list[range]] = {}
        """By topic id and partition: the offsets that a reader can get."""

    async def records_of(self, group: Group) -> int:
        """The group's backlog, without deleted records. Only a fresh count is ever 0.

        The cluster metadata must be current. Raises Refused.
        """
        if group.share:
            return await self._unsettled(group.name)
        if not group.has_committed():
            return 0  # it keeps no position, so its backlog would never end
        topic_ids = sorted(group.topic_ids())
        is_remembered = any(topic_id in self._offsets for topic_id in topic_ids)
        records = await self._lag(group, topic_ids)
        if records == 0 and is_remembered:
            for topic_id in topic_ids:
                self._offsets.pop(topic_id, None)
            records = await self._lag(group, topic_ids)
        return records

    async def _unsettled(self, name: str) -> int:
        records = 0
        for queue in all_queues(self._catalogue, name):
            for found in (await Callback[Positions](partial(self._share_groups.positions, queue))).values():
                check(found.error)
                records += found.unsettled
        return records

    async def _lag(self, group: Group, topic_ids: list[bytes]) -> int:
        records = 0
        for topic in filter(None, map(self._catalogue.topic_by_id, topic_ids)):
            if topic.topic_id not in self._offsets:
                self._offsets[topic.topic_id] = await self._ask(topic)
            for number, offsets in enumerate(self._offsets[topic.topic_id]):
                position = group.position(TopicPartition(topic.topic_id, number)) or 0
                records += max(0, offsets.stop - max(position, offsets.start))
        return records

    async def _ask(self, topic: Topic) -> list[range]:
        starts = await self._bounds(topic, pb.ListOffsetsPartition(earliest=True, or_estimate=True))
        ends = await self._bounds(topic, pb.ListOffsetsPartition(latest=True))
        return [range(start, end) for start, end in zip(starts, ends, strict=True)]

    async def _bounds(self, topic: Topic, position: pb.ListOffsetsPartition) -> list[int]:
        queries = {}
        for number in range(len(topic.partitions)):
            position.topic_id = topic.topic_id
            position.partition = number
            queries[number] = PositionQuery(log=position)
        answers = (await self._positions.ask(topic, queries)).values()
        for found in answers:
            check(found.error)
        return [found.offset for found in answers]
