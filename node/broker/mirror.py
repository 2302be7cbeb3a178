"""Takes what `quorumlog mirror` copies from another cluster. No node connects to that cluster."""

from collections.abc import Callable, Iterator
from copy import copy
from functools import partial
from itertools import islice
from typing import Final, override

from quorumlog.common.mirrors.configs import SHORT_RETENTION_MS
from quorumlog.common.mirrors.health import follows_log_start, suspended_retention
from quorumlog.node.broker.admin.topics import AdminHandler
from quorumlog.node.broker.backup.export import find_led
from quorumlog.node.broker.cleanup.expiry import ExpirySearch
from quorumlog.node.broker.cleanup.mirrored_starts import MirroredStarts, keeps_unread
from quorumlog.node.broker.core.cluster.current_metadata import no_leader
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.outcomes import Redirect, RefuseIfLeader, WriteOutcome
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.resources.batch_limits import COPY_BYTES_MAX, produce_limits
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.groups import GroupsHandler
from quorumlog.node.broker.produce.append import Appender, Prepared
from quorumlog.node.broker.produce.handler import ProduceHandler
from quorumlog.node.metadata.configs import effective
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.mirror.decisions import decide, progress_with, refuse_write
from quorumlog.node.mirror.entries import adopt, gap_entry
from quorumlog.node.mirror.findings import mirror_findings
from quorumlog.node.replica.records import extent_of
from quorumlog.node.replica.searches import Missed
from quorumlog.node.storage.log.view import LogView
from quorumlog.node.transactions.markers import GAP_MAX
from quorumlog.node.util.tasks import Callback, Refused, gather, uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.batch import header_of
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ControlRecord, LogStart, MirrorProgress
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.raft import EntryKind

# How long one request may keep the event loop. The mirror sends the rest again.
ENTRIES_MAX: Final = 1024
INFLATED_BYTES_MAX: Final = 8 << 20
GROUPS_MAX: Final = 100

_Steps = Iterator[object]
"""Each appends one entry at most. None is taken after one that yields an Error. A LogStart must wait for readers."""


class MirrorHandler(Service):
    """Appends only at the log's end offset, so a request may be repeated, with any leader and by any process."""

    def __init__(
        self,
        context: BrokerContext,
        admin: AdminHandler,
        groups: GroupsHandler,
        producing: ProduceHandler,
        appender: Appender,
        starts: MirroredStarts,
    ) -> None:
        self._starts = starts
        self._context = context
        self._admin = admin
        self._groups = groups
        self._producing = producing
        self._appender = appender
        # Not the topic's limits: the source has accepted these records, perhaps under earlier configs.
        self._limits = produce_limits(context.config)._replace(size_bytes_max=COPY_BYTES_MAX)
        self._proposed: dict[LeaderTerm, MirrorProgress] = {}
        """The last progress proposed in each log, which may not be applied yet."""
        context.registry.write_guards.append(_guard_mirror)

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """See `Service`."""
        self._proposed.pop(leader, None)

    @override
    def findings(self) -> Iterator[pb.Finding]:
        """Only the leader of `__cluster` is sure to have the latest reports."""
        if self._context.cluster.takes_requests:
            yield from mirror_findings(self._context.catalogue.topics.values(), self._context.clock.wall_ms())

    async def describe_mirror(self, request: mp.DescribeMirrorRequest) -> mp.DescribeMirrorResponse:
        """Describe the mirrored topics, after the local metadata has caught up."""
        catalogue = self._context.catalogue
        up_to_date = await self._context.metadata.try_current()
        error = None if up_to_date else no_leader()
        response = mp.DescribeMirrorResponse(error=error, now_ms=self._context.clock.wall_ms())
        response.feature_level = catalogue.feature_level
        for topic in catalogue.topics.values():
            if (mirror := topic.mirror) is None or request.name not in ("", mirror.name):
                continue
            if not request.only_asked or (topic.mirrored and mirror.asked > mirror.report.answers):
                ids = [partition.group_id for partition in topic.partitions]
                response.topics.add(
                    name=topic.name, topic_id=topic.topic_id, configs=topic.configs, group_ids=ids, mirror=mirror
                )
        return response

    def change(self, request: mp.ChangeMirrorRequest, reply: Callable[[mp.ChangeMirrorResponse], None]) -> None:
        """Change mirrored topics or their reports. Runs on the leader of `__cluster`."""
        context = self._context
        place = self._admin.place_topic

        def answer(response: pb.AlterTopicResponse | pb.AddPartitionsResponse) -> None:
            if response.error.code:
                reply(mp.ChangeMirrorResponse(error=response.error))
            elif request.HasField("alter"):
                reply(mp.ChangeMirrorResponse(stored=pb.AlterTopicRequest.Configs(values=response.topic.configs)))
            else:
                reply(mp.ChangeMirrorResponse())

        if request.HasField("alter"):
            overrides = request.overrides.values if request.HasField("overrides") else None
            self._admin.alter_topic(request.alter, answer, by_mirror=True, overrides=overrides)
        elif request.HasField("add_partitions"):
            self._admin.add_partitions(request.add_partitions, answer, by_mirror=True)
        else:
            context.changes.answer(
                mp.ChangeMirrorResponse,
                lambda _: decide(context.catalogue, request, place, context.clock.wall_ms()),
                reply,
                validate_only=request.create.topic.validate_only,
            )

    async def offsets(self, request: pb.CommitOffsetsRequest) -> pb.CommitOffsetsResponse:
        """Store a consumer group's mirrored offsets, on its coordinator. Offsets in topics that are not mirrored are
        left out.
        """

        def mirrored() -> list[pb.OffsetAndEpoch]:
            return [
                pb.OffsetAndEpoch(
                    partition=one.partition, offset=one.offset, metadata=one.metadata, is_start=one.is_start
                )
                for one in request.offsets
                if (topic := self._context.catalogue.topic_by_id(one.partition.topic_id)) is not None
                and topic.mirrored
                and one.partition.partition < len(topic.partitions)
            ]

        if len(mirrored()) < len(request.offsets):
            await self._context.metadata.current()
        if isinstance(coordinator := self._groups.coordinator_of(request.group), pb.Error):
            raise Refused(coordinator)
        copied = pb.CommitOffsetsRequest(group=request.group, offsets=mirrored(), is_kept=request.is_kept)
        commit = partial(coordinator.mirror_offsets, copied)
        return await uninterrupted(Callback[pb.CommitOffsetsResponse](commit))

    async def groups(self, request: mp.MirrorGroupsRequest) -> mp.MirrorGroupsResponse:
        """`offsets` for each group. Their entries are replicated together."""
        if not 0 < len(request.groups) <= GROUPS_MAX:
            raise Refused(make_error(pb.INVALID_REQUEST, f"send 1 to {GROUPS_MAX} groups"))
        response = mp.MirrorGroupsResponse()
        answer = self._context.tasks.answer
        commits = (partial(answer, pb.CommitOffsetsResponse, self.offsets(one)) for one in request.groups)
        results: list[pb.CommitOffsetsResponse] = await uninterrupted(gather(commits))
        for asked, stored in zip(request.groups, results, strict=True):
            if stored.error.code:
                response.error.CopyFrom(stored.error)
            elif refusal := next((one.error for one in stored.results if one.error.code), None):
                response.refused[asked.group].CopyFrom(refusal)
        return response

    def log(self, request: mp.MirrorLogRequest, reply: Callable[[mp.MirrorLogResponse], None]) -> None:
        """Append or promote, and answer with the progress once all of it is committed."""
        if isinstance(led := find_led(self._context, request.group_id), pb.Error):
            reply(mp.MirrorLogResponse(error=led))
            return
        found, leader = led
        replica = leader.replica
        if request.preview_retention:
            self._preview_retention(found, leader, reply)
            return

        def answer(result: object) -> None:
            assert replica.partition is not None
            progress = copy(replica.partition.mirror or MirrorProgress())
            if not found.topic.mirrored and not progress.HasField("promoted_at"):  # added or recovered since
                progress.promoted_at = replica.high_watermark
            end = progress.promoted_at if progress.HasField("promoted_at") else replica.high_watermark
            error = result if isinstance(result, pb.Error) else None
            response = mp.MirrorLogResponse(error=error, end_offset=end, progress=progress)
            if self._stores_deletions:
                response.deleted_below = replica.partition.deleted_below
            reply(response)

        def answer_once_committed() -> None:
            if leader.active and replica.applied < replica.raft.last_index:
                leader.await_entry(replica.raft.last_index, answer)
            else:
                leader.confirm(lambda leads: answer(None if leads else leader.not_leader()))

        new_start = 0
        for step in islice(self._steps(found, leader, request), ENTRIES_MAX):
            if isinstance(step, pb.Error):
                self._starts.follow(leader, new_start, partial(answer, step))
                return
            if isinstance(step, LogStart):
                new_start = step.log_start_offset
        self._starts.follow(leader, new_start, answer_once_committed)

    @property
    def _stores_deletions(self) -> bool:
        return self._context.catalogue.feature_level >= FeatureLevel.LASTING_DELETIONS  # until 0.10

    def _preview_retention(
        self, found: Found, leader: LeaderTerm, reply: Callable[[mp.MirrorLogResponse], None]
    ) -> None:
        """Run retention's own search for each suspended limit, and delete nothing."""
        replica = leader.replica
        config = effective(found.topic.configs)
        now_ms = self._context.clock.wall_ms()
        suspended = () if found.topic.mirror is None else suspended_retention(found.topic.mirror)
        oldest_ms = None if config.retention_ms is None else now_ms - config.retention_ms
        if (config.retention_ms or 0) >= SHORT_RETENTION_MS:
            oldest_ms = None
        search = ExpirySearch(
            extent_of(replica), None, None, replica.log_start_offset, replica.readable_end, False, None
        )
        searches = {
            "retention.ms": search._replace(oldest_ms=oldest_ms),
            "retention.bytes": search._replace(retention_bytes=config.retention_bytes),
        }

        def run(log: LogView) -> dict[str, int]:
            starts = {name: searches[name].run(log).start for name in suspended}
            return {name: start for name, start in starts.items() if start > search.start_min}

        def answer(kept_from: dict[str, int] | Missed) -> None:
            if isinstance(kept_from, Missed):
                error = make_error(pb.NO_LEADER, "the log could not be read just now", hint="see quorumlog doctor")
                reply(mp.MirrorLogResponse(error=error))
            else:
                reply(mp.MirrorLogResponse(kept_from=kept_from))

        self._context.multi.searches.submit(replica, run, answer)

    def _steps(self, found: Found, leader: LeaderTerm, request: mp.MirrorLogRequest) -> _Steps:
        replica = leader.replica
        source = request.append
        assert replica.partition is not None
        known = self._proposed.get(leader, replica.partition.mirror)
        if found.topic.mirror is None:
            yield make_error(pb.INVALID_REQUEST, f"topic {found.topic.name!r} belongs to no mirror")
        if not found.topic.mirrored or (known is not None and known.HasField("promoted_at")):
            return
        if request.promote:
            progress = copy(known or MirrorProgress())
            progress.promoted_at = replica.log_end_offset
            yield from self._store(leader, progress)
        elif request.HasField("append") and source.from_offset <= replica.log_end_offset:
            yield _refuse_disorder(source)
            if source.batches and (refusal := self._producing.refuse_for_storage(found, replica)) is not None:
                if keeps_unread(found.topic):  # so that a new leader learns what is held before it takes records
                    yield LogStart(log_start_offset=min(source.log_start_offset, replica.log_end_offset))
                yield refusal
            if (progress := progress_with(known, source, replica.log_end_offset, found.topic)) != known:
                yield from self._store(leader, progress)
            assert found.topic.mirror is not None
            if not follows_log_start(found.topic.mirror) and replica.log_start_offset < replica.log_end_offset:
                source.log_start_offset = 0
            yield from self._append(found, leader, source)

    def _store(self, leader: LeaderTerm, progress: MirrorProgress) -> _Steps:
        if not isinstance(entry := _control(leader, ControlRecord(mirror=progress)), pb.Error):
            self._proposed[leader] = progress
        yield entry

    def _append(self, found: Found, leader: LeaderTerm, source: mp.SourceRange) -> _Steps:
        replica = leader.replica
        clock = self._context.clock
        stored = self._context.stored_bytes
        opened_bytes = 0
        began_at = replica.log_end_offset
        for given in source.batches:
            if given.base_offset + given.last_offset_delta < (end := replica.log_end_offset):
                continue
            if opened_bytes > INFLATED_BYTES_MAX and end > began_at:
                return
            try:
                batch, size_bytes = adopt(given, self._limits, end, replica.tail.time_ms, clock.wall_ms())
            except BatchInvalid as error:
                yield make_error(
                    pb.BATCH_INVALID,
                    f"the batch at offset {given.base_offset} cannot be copied: {error}",
                    hint="delete the records up to there at the source; for too many records, raise batch_records_max",
                )
                return
            opened_bytes += size_bytes
            if batch is not None:
                yield from _fill_gap(leader, batch.base_offset)
                prepared = Prepared(batch, header_of(batch), True)
                if (topic := self._context.catalogue.topic_by_id(replica.descriptor.topic_id)) is not None:
                    prepared = self._appender.compress(topic, prepared)
                if stored.limited:
                    yield stored.refusal(replica.group_id)
                    stored.add(replica.group_id, len(prepared.batch.payload))
                yield self._appender.append(leader, prepared, lambda _: None, clock.now(), batch.append_time_ms)
        yield from _fill_gap(leader, source.end_offset)
        assert replica.partition is not None
        deleted_below = min(source.deleted_below, source.end_offset)
        if deleted_below > replica.partition.deleted_below and self._stores_deletions:
            yield _control(leader, ControlRecord(log_start=LogStart(deleted_below=deleted_below)))
        if (start := min(source.log_start_offset, source.end_offset)) > replica.log_start_offset:
            trim = LogStart(log_start_offset=start)
            had_records = began_at > replica.log_start_offset
            yield trim if had_records and keeps_unread(found.topic) else _control(leader, ControlRecord(log_start=trim))


def _fill_gap(leader: LeaderTerm, end: int) -> _Steps:
    while (offsets := min(end - leader.replica.log_end_offset, GAP_MAX)) > 0:
        yield leader.propose(EntryKind.RECORDS, gap_entry(offsets), lambda _: None, count=offsets, wall_ms=0)


def _control(leader: LeaderTerm, control: ControlRecord) -> object:
    """Append a control entry without a timestamp, because one would raise the append times of the older records that
    follow.
    """
    return leader.propose(EntryKind.CONTROL, control.SerializeToString(), lambda _: None, wall_ms=0)


def _refuse_disorder(source: mp.SourceRange) -> pb.Error | None:
    end = 0
    for batch in source.batches:
        if batch.base_offset < end or (end := batch.base_offset + batch.last_offset_delta + 1) > source.end_offset:
            return make_error(pb.BATCH_INVALID, f"the batch at offset {batch.base_offset} is out of order")
    return None


def _guard_mirror(topic: Topic, leader: LeaderTerm, _exemptions: int) -> WriteOutcome | None:
    if topic.mirror is None or (refusal := refuse_write(topic, leader.replica)) is None:
        return None
    # A new leader may not have applied the promotion yet.
    return RefuseIfLeader(refusal) if leader.replica.ready_to_decide else Redirect()
