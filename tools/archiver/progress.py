"""Commits how far each partition is archived to a consumer group, so that nodes can warn of a dead or failing archiver.

An archiver never resumes from these commits, but from the end of a partition's files (its *chain*). But a commit
that names a file reveals that a chain without files has lost them, and after a restore, which chain the log was in.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from quorumlog.aio.coordinator import Coordinator
from quorumlog.common.findings.archives import REPORT_SECONDS, Report
from quorumlog.errors import OffsetOutOfRange, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset
from quorumlog.tools.archiver import stops
from quorumlog.tools.archiver.partition import PartitionArchiver
from quorumlog.tools.archiver.source import Log, Source
from quorumlog.util.clock import monotonic


class ChainEnd(NamedTuple):
    """Where a partition's files (its chain) end, and the path of the newest one, which is empty if there is none."""

    position: Offset
    path: str
    first_offset: int | None = None
    """The archive has no record before this offset. None if that is not known."""


class Commit(NamedTuple):
    """What the archiver reports of one partition.

    `state` is RUNNING, BEHIND, FAILING or FINISHED. `end` is None if it is not known; the end committed earlier stays.
    """

    state: str
    end: ChainEnd | None


class ArchiveGroup:
    """The consumer group of one archive. It has no members, so that several archivers can commit to it."""

    def __init__(
        self, source: Source, name: str, archive_id: str = "", *, trims: bool = False, place: str = ""
    ) -> None:
        self.name = name
        self._archive_id = archive_id
        self._trims = trims
        self._place = place
        self._timeout = source.timeout
        self._coordinator = Coordinator(source.cluster, pb.FindCoordinatorRequest(group=name))
        self._sent: dict[Log, Commit] = {}
        """What was committed since all commits were last repeated."""
        self._renew_at = 0.0
        """When to repeat all commits, in monotonic seconds."""

    async def commit(self, commits: Mapping[Log, Commit]) -> None:
        """Store those that have changed, and every REPORT_SECONDS all of them, as a sign of life."""
        if monotonic() >= self._renew_at:
            self._renew_at = monotonic() + REPORT_SECONDS
            self._sent = {}
        changed = {log: commit for log, commit in commits.items() if self._sent.get(log) != commit}
        if not changed:
            return
        earlier = await self.committed([log for log, commit in changed.items() if commit.end is None])
        request = pb.CommitOffsetsRequest(group=self.name)
        for log, commit in changed.items():
            end = commit.end or earlier[log]
            report = Report(commit.state, end.path, self._archive_id, end.first_offset, self._trims, self._place)
            request.offsets.add(
                partition=_partition(log),
                offset=end.position.offset,
                leader_epoch=end.position.leader_epoch,
                metadata=report.to_metadata(),
            )
        response: pb.CommitOffsetsResponse = await self._coordinator.ask(
            lambda node, seconds: node.groups.CommitOffsets(request, timeout=seconds), self._timeout
        )
        for result in response.results:
            if result.error.code:
                raise from_wire(result.error)
        self._sent |= changed

    async def committed(self, logs: Collection[Log]) -> dict[Log, ChainEnd]:
        """What archivers have committed. A partition without a commit gets offset 0."""
        ends = dict.fromkeys(logs, ChainEnd(Offset(0), ""))
        if not logs:
            return ends
        for log, commit in zip(logs, await self.fetch(logs), strict=True):
            if commit.offset >= 0:  # negative if there is no commit
                position = Offset(commit.offset, commit.leader_epoch or None)
                report = Report.from_metadata(commit.metadata)
                ends[log] = ChainEnd(position, report.path, report.first_offset)
        return ends

    async def fetch(self, logs: Collection[Log] = ()) -> list[pb.OffsetAndEpoch]:
        """The commits of these logs. Without any, those of all topics that the user may describe."""
        request = pb.FetchOffsetsRequest(group=self.name, partitions=map(_partition, logs))
        response: pb.FetchOffsetsResponse = await self._coordinator.ask(
            lambda node, seconds: node.groups.FetchOffsets(request, timeout=seconds), self._timeout
        )
        return list(response.offsets)


def _partition(log: Log) -> pb.TopicPartition:
    return pb.TopicPartition(topic_id=log.topic_id, topic=log.topic, partition=log.partition)


async def check_not_vanished(group: ArchiveGroup, source: Source, archiver: PartitionArchiver) -> None:
    """Check that a chain without files is new, or can be archived again from its start.

    Raises ArchivingStopped if a commit shows that it once had files, and the cluster no longer has its first records.
    """
    path = (await group.committed([archiver.log]))[archiver.log].path
    # Without a commit that names a file of this chain, there is no sign that it ever had one.
    if not path.startswith(f"{archiver.chain.id.folder}/{archiver.log.partition}/"):
        return
    try:
        await source.batch_at(archiver.log, archiver.position)  # only to see whether the cluster still has that offset
    except OffsetOutOfRange:
        has_file_now = await archiver.find_end()  # another archiver may have written one just now
        if not has_file_now:
            raise stops.vanished(archiver.location, path, group.name) from None
