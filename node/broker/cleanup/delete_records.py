"""DeleteRecords: moves a partition's log start offset forward. Retention frees the disk space afterwards."""

from __future__ import annotations

from functools import partial

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.fetch.partition_reader import epoch_end
from quorumlog.node.broker.readers.deletions import DeletionReports
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.metadata.mqtt_topics import refuse_direct_change
from quorumlog.node.replica.replica import CommittedEntry
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.tasks import Callback, Refused, check, uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.errors import make_error
from quorumlog.raft import EntryKind


class DeleteRecordsHandler:
    """Runs on the partition's leader."""

    def __init__(self, context: BrokerContext, deletions: DeletionReports) -> None:
        self._deletions = deletions
        self._router = context.router
        self._leaders = context.leaders
        self._drops = context.drops
        self._metadata = context.metadata

    async def delete(self, request: pb.DeleteRecordsRequest, *, keep_compacted: bool) -> pb.DeleteRecordsResponse:
        """Answer once the new log start offset is committed."""
        find = partial(self._router.find, request.topic_id, request.topic, request.partition)
        if isinstance(found := find(), pb.Error):
            found = find(up_to_date=await self._metadata.try_current())
        if isinstance(found, pb.Error):
            raise Refused(found)
        if found.topic.internal:
            message = f"topic {found.topic.name!r} is internal"
            raise Refused(make_error(pb.INVALID_REQUEST, message, hint="name another topic"))
        if (leader := self._leaders.of(found.replica)) is None:
            raise Refused(self._router.not_leader(found))
        if found.topic.mirrored and is_compacted(found.topic.configs):
            # Compaction moves the log start too, so `promote` could not tell that these records are missing.
            message = f"topic {found.topic.name!r} is a compacted mirror"
            raise Refused(make_error(pb.INVALID_REQUEST, message, hint="delete the records at the source"))
        check(refuse_direct_change(found.topic))
        if keep_compacted and found.topic.configs.get("cleanup.policy") == "compact":
            message = f"topic {found.topic.name!r} has cleanup.policy=compact"
            raise Refused(make_error(pb.INVALID_REQUEST, message, hint="set cleanup.policy=compact,delete first"))
        await leader.confirmed()  # only a confirmed leader knows the high watermark
        check(_refuse_replaced_log(found, leader, request.copied))
        return pb.DeleteRecordsResponse(log_start_offset=await self._propose(found, leader, request))

    async def _propose(self, found: Found, leader: LeaderTerm, request: pb.DeleteRecordsRequest) -> int:
        replica = leader.replica
        start = replica.log_start_offset
        end = replica.high_watermark
        offset = end if request.before_offset == -1 else request.before_offset
        if not 0 <= offset <= end:
            message = (
                f"cannot delete records before offset {offset}: topic {found.topic.name!r} partition "
                f"{request.partition} ends at offset {end}"
            )
            hint = f"give an offset from 0 to {end}"
            raise Refused(make_error(pb.OUT_OF_RANGE, message, hint=hint, log_start_offset=start, log_end_offset=end))
        assert replica.partition is not None
        if (unsettled := replica.partition.queues.clamp(offset)) < offset:
            message = f"a queue on topic {found.topic.name!r} has unsettled messages from offset {unsettled} on"
            hint = "process them first, or run quorumlog queue purge"
            raise Refused(make_error(pb.INVALID_REQUEST, message, hint=hint))
        if (stable := replica.last_stable_offset) < offset:
            message = f"topic {found.topic.name!r} has an open transaction from offset {stable} on"
            hint = "wait until it has ended: quorumlog transaction list"
            raise Refused(make_error(pb.INVALID_REQUEST, message, hint=hint))
        if replica.partition.offset_limit(offset) < offset:
            message = f"topic {found.topic.name!r} has new records, whose retained MQTT messages are not copied yet"
            raise Refused(make_error(pb.NOT_YET_AVAILABLE, message, hint="retry in a few seconds"))
        if offset <= start or request.validate_only:
            return max(offset, start)
        control = internal_pb2.ControlRecord(log_start=internal_pb2.LogStart(log_start_offset=offset))
        self._deletions.report(replica, offset)
        commit = partial(leader.commit, EntryKind.CONTROL, control.SerializeToString())
        if isinstance(result := await uninterrupted(Callback[CommittedEntry | pb.Error](commit)), pb.Error):
            raise Refused(result)
        self._drops[Drop.RECORDS_DELETED] += offset - start
        return replica.log_start_offset


def _refuse_replaced_log(found: Found, leader: LeaderTerm, copied: pb.CopiedLog) -> pb.Error | None:
    """Why a client that deletes what it has copied would delete records that it has never seen."""
    if copied.created_at_ms not in (0, found.topic.created_at_ms):
        message = f"topic {found.topic.name!r} was restored after its records were copied"
        return make_error(pb.DIVERGED, message, hint="copy the restored records first")
    if copied.leader_epoch:
        epoch, shared_end = epoch_end(leader.replica, copied.leader_epoch)
        if shared_end < copied.end_offset:
            message = f"a recovery has replaced the copied records of topic {found.topic.name!r} from {shared_end} on"
            hint = "copy the new records first"
            return make_error(pb.DIVERGED, message, hint=hint, end_offset=shared_end, leader_epoch=epoch)
    return None
