"""Tells the coordinators of records that were deleted without regard to readers, so that groups count what they miss.

A set retention or an explicit deletion does that, and so does a soft hold that gives way. None waits for the
coordinators. Queues count for themselves.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.broker.readers.commits import CALL_SECONDS, RESEND_SECONDS, groups_of
from quorumlog.node.containment import RequestOwner
from quorumlog.node.groups.missed import find_overtaken
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.node.replica.replica import CommittedEntry, Replica
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import DeletedRecords, DeletionReport, DeletionReportAnswer, GroupCommand
from quorumlog.raft import EntryKind

PAUSE_SECONDS: Final = 0.1
"""Between two reports, so that the trims of many partitions share one."""
RETRY_SECONDS: Final = 2.0


class DeletionReports:
    """Sends the reports of this node's partitions, and stores those for the groups that it coordinates."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._catalogue = context.catalogue
        self._unreported: dict[TopicPartition, range] = {}
        """The deleted offsets that some coordinator may not know of."""
        self._is_reporting = False
        self._rpc = LeaderRpc(
            context,
            ("deletion_report", DeletionReport),
            ("deletion_report_answer", DeletionReportAnswer),
            self._serve,
            resend_seconds=RESEND_SECONDS,
        )

    def report(self, replica: Replica, end: int, *, start: int | None = None) -> None:
        """Call as a new log start is proposed. Afterwards, a consumer could skip ahead and commit before the report.

        The deleted offsets begin at the log's present start, or at `start` if archived ones go too.
        """
        partition = TopicPartition(replica.descriptor.topic_id, replica.descriptor.partition)
        deleted = range(replica.log_start_offset if start is None else start, end)
        earlier = self._unreported.get(partition, deleted)
        self._unreported[partition] = range(min(earlier.start, deleted.start), max(earlier.stop, deleted.stop))
        if not self._is_reporting:
            self._is_reporting = True
            owner = RequestOwner("reporting deleted records", self._stop)
            self._context.containment.run(owner, self._context.tasks.spawn, self._report_all())

    def _stop(self) -> None:
        self._is_reporting = False

    async def _report_all(self) -> None:
        while self._unreported:
            sent = dict(self._unreported)
            if is_stored := await self._send(sent):
                self._unreported = {place: one for place, one in self._unreported.items() if sent.get(place) != one}
            await self._context.tasks.sleep(PAUSE_SECONDS if is_stored else RETRY_SECONDS)
        self._stop()

    async def _send(self, deleted: dict[TopicPartition, range]) -> bool:
        """Returns whether every coordinator has stored it. One may get it again: no offset is counted twice."""
        topics: dict[bytes, DeletedRecords.Topic] = {}
        for place, offsets in deleted.items():
            if (topic := self._catalogue.topic_by_id(place.topic_id)) is not None:
                row = topics.setdefault(topic.topic_id, DeletedRecords.Topic(topic_id=topic.topic_id, name=topic.name))
                row.partitions.add(partition=place.partition, start=offsets.start, end=offsets.stop)
        report = partial(DeletionReport, deleted=DeletedRecords(topics=topics.values()))
        homes = [partition.group_id for partition in self._catalogue.topics[GROUPS_TOPIC].partitions]
        answers = await self._rpc.call_all(((home, report(raft_group_id=home)) for home in homes), CALL_SECONDS)
        return not any(answer.error.code for answer in answers)

    def _serve(self, report: DeletionReport, reply: Callable[[DeletionReportAnswer], None]) -> None:
        def on_result(result: CommittedEntry | pb.Error) -> None:
            reply(DeletionReportAnswer(error=result if isinstance(result, pb.Error) else None))

        leader = self._context.leaders.serving.get(report.raft_group_id)
        if leader is None:
            on_result(make_error(pb.NOT_COORDINATOR, "a coordinator of groups has moved"))
        elif any(find_overtaken(groups_of(leader.replica).groups.values(), report.deleted)):
            command = GroupCommand(count_missed=report.deleted)
            command.count_missed.now_ms = self._context.clock.wall_ms()
            leader.commit(EntryKind.COMMAND, command.SerializeToString(), on_result)
        else:
            reply(DeletionReportAnswer())
