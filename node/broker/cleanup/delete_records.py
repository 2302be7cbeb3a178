"""DeleteRecords: moves a partition's log start offset forward. Retention frees the disk space afterwards."""

from __future__ import annotations

from collections.abc import Callable

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.groups.freshness import once_certain
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.replica.replica import Committed
from quorumlog.node.util.drops import Drop
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.errors import make_error
from quorumlog.raft import EntryKind

_Done = Callable[[int | pb.Error], None]


class DeleteRecordsHandler:
    """Runs on the partition's leader."""

    def __init__(self, context: BrokerContext) -> None:
        self._router = context.router
        self._containment = context.containment
        self._leaders = context.leaders
        self._drops = context.drops
        self._catch_up = context.cluster.catch_up

    def delete(
        self,
        request: pb.DeleteRecordsRequest,
        reply: Callable[[pb.DeleteRecordsResponse], None],
        *,
        keep_compacted: bool,
    ) -> None:
        """Answer once the new log start offset is committed."""

        def done(result: int | pb.Error) -> None:
            if isinstance(result, pb.Error):
                reply(pb.DeleteRecordsResponse(error=result))
            else:
                reply(pb.DeleteRecordsResponse(log_start_offset=result))

        def look_up(_: bool) -> None:
            self._router.look_up(
                request.topic_id,
                request.topic,
                request.partition,
                lambda found: self._confirm(found, request, done, keep_compacted),
            )

        once_certain(self._router.catalogue.feature_level >= FeatureLevel.KAFKA, self._catch_up, look_up)

    def _confirm(
        self, found: Found | pb.Error, request: pb.DeleteRecordsRequest, done: _Done, keep_compacted: bool
    ) -> None:
        """Only a confirmed leader knows the high watermark."""
        if isinstance(found, pb.Error):
            done(found)
        elif (error := self._router.catalogue.require(FeatureLevel.KAFKA, "deleting records")) is not None:
            done(error)
        elif found.topic.internal:
            done(make_error(pb.INVALID_REQUEST, f"topic {found.topic.name!r} is internal", hint="name another topic"))
        elif (leader := self._leaders.of(found.replica)) is None:
            done(self._router.not_leader(found))
        elif found.topic.mirrored and is_compacted(found.topic.configs):
            # Compaction moves the log start too, so `promote` could not tell that these records are missing.
            message = f"topic {found.topic.name!r} is a compacted mirror"
            done(make_error(pb.INVALID_REQUEST, message, hint="delete the records at the source"))
        elif keep_compacted and found.topic.configs.get("cleanup.policy") == "compact":
            message = f"topic {found.topic.name!r} has cleanup.policy=compact"
            done(make_error(pb.INVALID_REQUEST, message, hint="set cleanup.policy=compact,delete first"))
        else:

            def on_confirmed(leads: bool) -> None:
                if refusal := self._containment.refusal() if leads else leader.not_leader():
                    done(refusal)
                else:
                    self._propose(found, leader, request, done)

            leader.confirm(on_confirmed)

    def _propose(self, found: Found, leader: LeaderTerm, request: pb.DeleteRecordsRequest, done: _Done) -> None:
        replica = leader.replica
        start, end = replica.log_start_offset, replica.high_watermark
        offset = end if request.before_offset == -1 else request.before_offset
        if not 0 <= offset <= end:
            message = (
                f"cannot delete records before offset {offset}: topic {found.topic.name!r} partition "
                f"{request.partition} ends at offset {end}"
            )
            hint = f"give an offset from 0 to {end}"
            done(make_error(pb.OUT_OF_RANGE, message, hint=hint, log_start_offset=start, log_end_offset=end))
            return
        assert replica.partition is not None
        if (unsettled := replica.partition.queues.clamp(offset)) < offset:
            message = f"a queue on topic {found.topic.name!r} has unsettled messages from offset {unsettled} on"
            done(make_error(pb.INVALID_REQUEST, message, hint="process them first, or run quorumlog queue purge"))
            return
        if (stable := replica.last_stable_offset) < offset:
            message = f"topic {found.topic.name!r} has an open transaction from offset {stable} on"
            done(make_error(pb.INVALID_REQUEST, message, hint="wait until it has ended: quorumlog transaction list"))
            return
        if offset <= start or request.validate_only:
            done(max(offset, start))
            return

        def on_result(result: Committed | pb.Error) -> None:
            if isinstance(result, Committed):
                self._drops[Drop.RECORDS_DELETED] += offset - start
            done(replica.log_start_offset if isinstance(result, Committed) else result)

        control = internal_pb2.ControlRecord(log_start=internal_pb2.LogStart(log_start_offset=offset))
        leader.commit(EntryKind.CONTROL, control.SerializeToString(), on_result)
