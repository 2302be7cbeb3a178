"""DeleteRecords: moves a partition's log start offset forward. Retention frees the disk space afterwards.

A request with `copied` is an archiver's *trim*, whose records stay readable in the archive. Any other is an *order*,
after which no archive supplies them either.
"""

from functools import partial

from quorumlog.common.findings.archives import ARCHIVE_ID, only_archived
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.fetch.partition_reader import epoch_end
from quorumlog.node.broker.readers.deletions import DeletionReports
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.holds import Deletion, Holds
from quorumlog.node.broker.readers.reader import Reader
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.mqtt_topics import refuse_direct_change
from quorumlog.node.metadata.schemas_topic import refuse_registry_trim
from quorumlog.node.replica.replica import CommittedEntry
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.tasks import Callback, Refused, check, uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.epochs import recovery_epoch
from quorumlog.proto.errors import make_error
from quorumlog.raft import EntryKind


class DeleteRecordsHandler:
    """Runs on the partition's leader."""

    def __init__(self, context: BrokerContext, floor: Floor, holds: Holds, deletions: DeletionReports) -> None:
        self._deletions = deletions
        self._floor = floor
        self._holds = holds
        self._registry = context.registry
        self._router = context.router
        self._leaders = context.leaders
        self._drops = context.drops
        self._metadata = context.metadata
        self._archive = context.archive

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
        check(refuse_direct_change(found.topic) or refuse_registry_trim(found.topic))
        if keep_compacted and found.topic.configs.get("cleanup.policy") == "compact":
            message = f"topic {found.topic.name!r} has cleanup.policy=compact"
            raise Refused(make_error(pb.INVALID_REQUEST, message, hint="set cleanup.policy=compact,delete first"))
        await leader.confirmed()  # only a confirmed leader knows the high watermark
        check(_refuse_replaced_log(found, leader, request.copied))
        offset = self._checked_offset(found, leader, request)
        if not request.HasField("copied") and not self._stores_orders:
            check(await self._refuse_archived(found, leader, offset))
        response = pb.DeleteRecordsResponse()
        if (holder := await self._find_holder(leader, request, offset)) is not None:
            name = holder.name if self._registry.may_see_reader(holder.kind, holder.name) else ""
            response.held_by.CopyFrom(holder._replace(name=name).to_wire(request.partition))
            offset = holder.offset
        check(self._refuse_unsettled(found, leader, offset))
        start = await self._propose(leader, offset, request)
        response.log_start_offset = max(start, leader.replica.visible_start_offset)
        if not request.HasField("copied") and (served_from := self._archive.history_start(leader.replica)) is not None:
            response.log_start_offset = max(offset, served_from)  # for its readers, the topic begins in the archive
        return response

    @property
    def _stores_orders(self) -> bool:
        return self._router.catalogue.feature_level >= FeatureLevel.LASTING_DELETIONS  # until 0.10

    async def _refuse_archived(self, found: Found, leader: LeaderTerm, offset: int) -> pb.Error | None:
        """Unless the order is stored, an archive would bring the records back."""
        stored = [reader.archived for reader in await self._floor.readers(leader)]
        if ARCHIVE_ID in found.topic.configs or only_archived(stored, offset):
            # until 0.10
            return self._router.catalogue.require(FeatureLevel.LASTING_DELETIONS, "deleting archived records")
        return None

    async def _find_holder(self, leader: LeaderTerm, request: pb.DeleteRecordsRequest, offset: int) -> Reader | None:
        """The lowest reader that needs some of the records, if an archiver asks. Other requests are orders."""
        if offset <= leader.replica.log_start_offset or not request.HasField("copied"):
            return None

        await self._metadata.current()  # a queue may have been attached through another node just now
        all_nodes_serve = self._stays_readable(leader, request)
        if all_nodes_serve:
            all_nodes_serve = not await self._archive.surveys.nodes_without(request.copied.archive_id)

        def needs_no_local_records(reader: Reader) -> bool:
            if reader.kind == pb.READER_GROUP:
                return all_nodes_serve and self._stays_readable(leader, request)
            return reader.kind == pb.READER_ARCHIVE and reader.name == request.copied.group

        readers = await self._floor.readers(leader)
        deletion = Deletion(pb.HELD_FROM_ARCHIVER, offset, ignores=needs_no_local_records)
        self._holds.note(leader, deletion)  # also with `validate_only`, which is how an archiver asks while it is held
        return next(filter(deletion.waits_for, readers), None)

    def _stays_readable(self, leader: LeaderTerm, request: pb.DeleteRecordsRequest) -> bool:
        """Whether the records are in the archive that the nodes serve for this topic."""
        topic = self._router.catalogue.topic_by_id(leader.replica.descriptor.topic_id)
        return topic is not None and topic.configs.get(ARCHIVE_ID) == request.copied.archive_id

    def _checked_offset(self, found: Found, leader: LeaderTerm, request: pb.DeleteRecordsRequest) -> int:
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
        return offset

    def _refuse_unsettled(self, found: Found, leader: LeaderTerm, offset: int) -> pb.Error | None:
        replica = leader.replica
        assert replica.partition is not None
        if (unsettled := replica.partition.queues.clamp(offset)) < offset:
            message = f"a queue on topic {found.topic.name!r} has unsettled messages from offset {unsettled} on"
            hint = "process them first, or run quorumlog queue purge"
            return make_error(pb.INVALID_REQUEST, message, hint=hint)
        if (stable := replica.last_stable_offset) < offset:
            message = f"topic {found.topic.name!r} has an open transaction from offset {stable} on"
            hint = "wait until it has ended: quorumlog transaction list"
            return make_error(pb.INVALID_REQUEST, message, hint=hint)
        if replica.partition.offset_limit(offset) < offset:
            message = f"topic {found.topic.name!r} has new records, whose retained MQTT messages are not copied yet"
            return make_error(pb.NOT_YET_AVAILABLE, message, hint="retry in a few seconds")
        return None

    async def _propose(self, leader: LeaderTerm, offset: int, request: pb.DeleteRecordsRequest) -> int:
        replica = leader.replica
        start = replica.log_start_offset
        trim = internal_pb2.LogStart(log_start_offset=offset)
        if not request.HasField("copied") and self._stores_orders:
            trim.deleted_below = offset
        if request.validate_only or (offset <= start and trim.deleted_below <= replica.deleted_below):
            return max(offset, start)
        control = internal_pb2.ControlRecord(log_start=trim)
        if not self._stays_readable(leader, request):
            served_from = self._archive.history_start(replica)
            lost = range(start if served_from is None else served_from, offset)
            if lost:
                self._deletions.report(replica, lost.stop, start=lost.start)
        commit = partial(leader.commit, EntryKind.CONTROL, control.SerializeToString())
        if isinstance(result := await uninterrupted(Callback[CommittedEntry | pb.Error](commit)), pb.Error):
            raise Refused(result)
        self._drops[Drop.RECORDS_DELETED] += max(0, offset - start)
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
        if recovery_epoch(copied.leader_epoch) != recovery_epoch(leader.term):
            message = f"topic {found.topic.name!r} was recovered after its records were copied"
            return make_error(pb.DIVERGED, message, hint="compare them", end_offset=shared_end, leader_epoch=epoch)
    return None
