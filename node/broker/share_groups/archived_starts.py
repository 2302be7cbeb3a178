"""Finds out whether a reader of only the log has asked for archived records: a queue, share group or AMQP stream."""

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

from quorumlog.common.findings.archives import ARCHIVE_ID, only_archived
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.readers.archives import describe_archived
from quorumlog.node.broker.readers.commits import CommitCalls
from quorumlog.node.broker.share_groups.positions import PositionCalls, Positions, log_queries
from quorumlog.node.metadata.served_archives import awaits_archive
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.util.tasks import Refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.names import ROCKETMQ_GROUP

log = logging.getLogger(__name__)

ASKING_SECONDS: Final = 1.0
"""Short, because the reader waits meanwhile."""

_QUEUE_FIX: Final = 'pass --start earliest-local or start="earliest-local"'


class ArchivedStarts:
    """Runs on any node."""

    def __init__(self, context: BrokerContext, positions: PositionCalls, commits: CommitCalls) -> None:
        self._context = context
        self._positions = positions
        self._commits = commits

    async def check_queue(self, request: pb.CreateQueueRequest) -> None:
        """`check` for a queue that is to be attached to a topic."""
        catalogue = self._context.catalogue
        await self._context.metadata.try_current()  # the topic may have become served just now
        topic = catalogue.topic(request.topic)
        if topic is None or topic.internal or topic.restoring or request.name in catalogue.queues:
            return  # the request is refused for that
        offsets = dict(enumerate(request.start_offsets))
        offsets = {number: offsets.get(number, 0) for number in range(len(topic.partitions))}
        if request.group_type != ROCKETMQ_GROUP:
            await self.check(f"queue {request.name!r}", topic, offsets, _QUEUE_FIX)
        elif await self.is_in_archive(topic, offsets):  # its clients neither ask for a start, nor can name one
            log.warning("RocketMQ group %r begins after the archived records of topic %s", request.group, topic.name)

    async def check(
        self, reader: str, topic: Topic, offsets: Mapping[int, int], fix: str, *, by_time: bool = False
    ) -> None:
        """Raise Refused if `reader` would skip archived records; with a retriable error if that cannot be told.

        `fix` says how it can ask for the cluster's oldest record instead.
        """
        if starts := await self._log_starts_after(topic, offsets, by_time):
            number = min(starts)
            error = make_error(
                pb.INVALID_REQUEST,
                f"{reader} cannot read the archive, which alone has the records of topic {topic.name!r} before offset "
                f"{starts[number]} of partition {number}",
                hint=f"to begin with what the cluster has, {fix}; to get the older records, read a topic that "
                "quorumlog archive restore has made",
            )
            error.below_log_start = True
            raise Refused(error)

    async def is_in_archive(self, topic: Topic, offsets: Mapping[int, int], *, by_time: bool = False) -> bool:
        """For a warning: whether `check` is sure to refuse."""
        with suppress(Refused):
            return bool(await self._log_starts_after(topic, offsets, by_time))
        return False

    async def _log_starts_after(self, topic: Topic, offsets: Mapping[int, int], by_time: bool) -> dict[int, int]:
        """The log starts of the partitions in which a reader of the whole history would begin in an archive.

        `offsets` has what it has asked for, by partition. Those found `by_time` are never before the log's start.
        """
        starts = await self._ask(topic, offsets, pb.ListOffsetsPartition(earliest=True, local_only=True))
        wanted = {}  # by partition, the offsets before the log's start that the reader may want
        for number, start in starts.items():
            may_want_older = by_time and offsets[number] <= start.offset
            first = max(0 if may_want_older else offsets[number], start.deleted_below)
            if start.error.code or first < start.offset:
                wanted[number] = first
        if not wanted:
            return {}
        found = {}
        for number, stored in (await self._stored(topic, wanted)).items():
            if stored and starts[number].error.code:
                message = f"partition {number} of the archived topic {topic.name!r} has not told where its log starts"
                raise Refused(make_error(pb.NOT_YET_AVAILABLE, message, hint="see quorumlog doctor"))
            if only_archived(stored, starts[number].offset, wanted[number]):
                found[number] = starts[number].offset
        return found

    async def _stored(self, topic: Topic, partitions: Iterable[int]) -> dict[int, list[range]]:
        """By partition, the offsets that archives may have."""
        if ARCHIVE_ID in topic.configs or awaits_archive(topic):
            firsts = await self._ask(topic, partitions, pb.ListOffsetsPartition(earliest=True, or_estimate=True))
            is_served = ARCHIVE_ID in topic.configs
            return {number: [range(first.offset if is_served else 0, 1 << 63)] for number, first in firsts.items()}
        reports = (await describe_archived(self._context, self._commits, topic.name)).archived
        return {
            number: [range(one.first_offset, one.end_offset) for one in reports if one.partition == number]
            for number in partitions
        }

    async def _ask(self, topic: Topic, partitions: Iterable[int], question: pb.ListOffsetsPartition) -> Positions:
        return await self._positions.ask(topic, log_queries(topic, partitions, question), ASKING_SECONDS)
