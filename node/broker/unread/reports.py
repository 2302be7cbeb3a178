"""Shows who holds records: to `topic describe`, the console, `doctor`, the metrics and the teams' limits."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final, override

from quorumlog.common.findings import finding
from quorumlog.common.findings.holds import DELETERS, reader_named
from quorumlog.common.text import size
from quorumlog.node.broker.core.cluster.stored_bytes import HeldPartition
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.readers.archives import describe_archived
from quorumlog.node.broker.readers.commits import CommitCalls
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.holds import Hold, Holds, Overdue
from quorumlog.node.broker.readers.reader import Reader
from quorumlog.node.broker.unread.filling_disk import SOFT, FillingDisk
from quorumlog.node.broker.unread.ways_out import ways_out
from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.util.tasks import Refused
from quorumlog.proto import client_pb2 as pb

FINDINGS_MAX: Final = 20
"""A node's findings name only its largest holders."""


@dataclass(slots=True)
class Holder:
    """What one reader holds of one topic, in the partitions that this node leads."""

    topic: str
    reader: Reader
    hold: Hold
    """Of one of those partitions."""
    oldest_ms: int
    size_bytes: int = 0
    stops_writes: bool = False


class HoldReports(Service):
    """Reads `Holds`, and changes nothing but the teams' counts."""

    def __init__(
        self, context: BrokerContext, floor: Floor, holds: Holds, commits: CommitCalls, filling_disk: FillingDisk
    ) -> None:
        self._filling_disk = filling_disk
        self._commits = commits
        self._context = context
        self._floor = floor
        self._holds = holds
        context.stored_bytes.held_by_readers = self._held_by_readers

    def holders(self) -> list[Holder]:
        """The holders that deserve a warning, largest first."""
        now_ms = self._context.clock.wall_ms()
        found: dict[tuple[str, int, str], Holder] = {}
        for hold in self._holds.by_leader.values():
            topic = hold.leader.replica.descriptor.topic
            for overdue in map(hold.blamed, hold.overdue):
                reader = overdue.reader
                stops_writes = self._stops_writes(hold, overdue)
                # Two archivers of a topic are always apart, and one that stalls has its own warning.
                is_usual = reader.kind == pb.READER_ARCHIVE and hold.deletion.cause == pb.HELD_FROM_ARCHIVER
                is_covered = reader.standing in SOFT and not hold.size_for(SOFT)  # by a firm hold
                if overdue.is_lasting(now_ms) and not is_covered and (stops_writes or not is_usual):
                    new = Holder(topic, reader, hold, overdue.oldest_ms)
                    holder = found.setdefault((topic, reader.kind, reader.name), new)
                    holder.size_bytes += overdue.size_bytes
                    holder.oldest_ms = min(holder.oldest_ms, overdue.oldest_ms)
                    holder.stops_writes |= stops_writes
        return sorted(found.values(), key=lambda one: (one.stops_writes, one.size_bytes), reverse=True)

    @override
    def findings(self) -> Iterator[pb.Finding]:
        """See `Service`."""
        now_ms = self._context.clock.wall_ms()
        for holder in self.holders()[:FINDINGS_MAX]:
            reader = holder.reader
            holds = "has no position, and so holds" if reader.standing is Standing.NO_POSITION else "has not read"
            message = (
                f"{reader_named(reader.kind, reader.name)} {holds} {size(holder.size_bytes)} of records "
                f"{DELETERS[holder.hold.deletion.cause]}, in the partitions that node {self._context.node_id} leads; "
                f"the oldest is {_age(now_ms - holder.oldest_ms)} old"
            )
            if reader.standing in SOFT:
                message += ". They will be deleted if a disk fills"
            subject = f"topic {holder.topic}"
            fix = ways_out(holder.hold, reader)
            if holder.stops_writes:
                message = f"it takes no writes, because a disk is nearly full and {message}"
                yield finding(pb.PROBLEM, "UNREAD_STOPS_WRITES", subject, message, fix)
            else:
                yield finding(pb.WARNING, "UNREAD_HELD", subject, message, fix)

    async def describe_readers(self, request: pb.DescribeReadersRequest) -> pb.DescribeReadersResponse:
        """Answer with all names. The caller hides those that its user may not see."""
        context = self._context
        if request.archived:
            return await describe_archived(context, self._commits, request.topic)
        response = pb.DescribeReadersResponse()
        if request.HasField("partition"):
            found = context.router.find(b"", request.topic, request.partition)
            if isinstance(found, pb.Error):
                raise Refused(found)
            if (leader := context.leaders.of(found.replica)) is None:
                raise Refused(context.router.not_leader(found))
            if not found.topic.internal:
                for reader in await self._floor.readers(leader):
                    response.readers.append(reader.to_wire(request.partition))
        for hold in self._holds.by_leader.values():
            if hold.leader.replica.descriptor.topic == request.topic:
                measured = (hold.blamed(overdue) for overdue in hold.overdue if overdue.oldest_ms)
                response.holds.extend(self._to_wire(hold, overdue) for overdue in measured)
        return response

    def _to_wire(self, hold: Hold, overdue: Overdue) -> pb.Hold:
        return pb.Hold(
            reader=overdue.reader.to_wire(hold.leader.replica.descriptor.partition),
            cause=hold.deletion.cause,
            records=overdue.records,
            size_bytes=overdue.size_bytes,
            oldest_ms=overdue.oldest_ms,
            stops_writes=self._stops_writes(hold, overdue),
        )

    def _stops_writes(self, hold: Hold, overdue: Overdue) -> bool:
        is_refused = self._filling_disk.is_refusing(hold.leader)
        return is_refused and overdue.reader.standing is Standing.FIRM

    def _held_by_readers(self) -> Iterable[HeldPartition]:
        for hold in self._holds.by_leader.values():
            overdue = hold.of(Standing.FIRM)  # a soft hold must not stop the writes of its reader's team
            if overdue is not None and overdue.reader.kind in (pb.READER_GROUP, pb.READER_SHARE_GROUP, pb.READER_QUEUE):
                are_settled = hold.deletion.cause == pb.HELD_FROM_QUEUE
                yield HeldPartition(hold.leader.replica.group_id, overdue.reader.name, overdue.size_bytes, are_settled)


def _age(age_ms: int) -> str:
    minutes = max(0, age_ms) // 60_000
    if minutes < 120:
        return f"{minutes} minutes"
    return f"{minutes // 60} hours" if minutes < 48 * 60 else f"{minutes // (24 * 60)} days"
