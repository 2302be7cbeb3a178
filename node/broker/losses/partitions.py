"""Asks the leaders of a topic's partitions what a call would destroy there, and answers as such a leader."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from math import inf
from typing import Final

from quorumlog.common.findings.archives import only_archived
from quorumlog.common.text import first_few
from quorumlog.node.broker.cleanup.expiry import Expiry, ExpirySearch
from quorumlog.node.broker.core.archive.service import source_of
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.broker.losses import jobs
from quorumlog.node.broker.losses.rows import Loss, of_queue, unknown
from quorumlog.node.broker.queues.service import QueuesHandler
from quorumlog.node.broker.readers.floor import Floor
from quorumlog.node.broker.readers.reader import Reader
from quorumlog.node.metadata.configs import compaction_config, effective, is_compacted
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.replica.records import extent_of
from quorumlog.node.replica.replica import Replica
from quorumlog.node.replica.searches import Missed
from quorumlog.node.util.tasks import Callback, Refused, gather
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import LossQuery

CALL_SECONDS: Final = 5.0
"""Longer than an election, and than the floor waits for coordinators."""
RESEND_SECONDS: Final = (2.5,)
AT_ONCE_MS: Final = 10_000
"""What would outlive a lowered age limit by less than this counts as lost too: nobody could undo the change in time."""

_Reply = Callable[[pb.PreviewLossResponse], None]
_OWNERS: Final = {
    pb.READER_GROUP: Loss.GROUP,
    pb.READER_ARCHIVE: Loss.ARCHIVE,
    pb.READER_MQTT_SESSION: Loss.MQTT_SESSIONS,
}
"""By kind of reader. The other kinds are queues, whose dispatchers count more exactly."""


def lowers_retention(before: Mapping[str, str], after: Mapping[str, str]) -> bool:
    """Whether a topic's new configs can delete records that its present ones keep."""
    old = effective(before)
    new = effective(after)
    stops_waiting = old.keeps_unread and not new.keeps_unread and new.retention_ms is not None
    is_shorter = _limit(new.retention_ms) < _limit(old.retention_ms)
    is_smaller = _limit(new.retention_bytes) < _limit(old.retention_bytes)
    compacts_more = (new.compact and not old.compact) or _lowers_lag(before, after) or _lowers_tombstones(before, after)
    return stops_waiting or is_shorter or is_smaller or compacts_more


def _lowers_lag(before: Mapping[str, str], after: Mapping[str, str]) -> bool:
    old, new = (int(configs.get("min.compaction.lag.ms", 0)) for configs in (before, after))
    return is_compacted(after) and new < old


def _lowers_tombstones(before: Mapping[str, str], after: Mapping[str, str]) -> bool:
    old = compaction_config(before)
    new = compaction_config(after)
    if old is None or new is None:
        return False
    return new.tombstone_ms < old.tombstone_ms or (old.keeps_unread and not new.keeps_unread)


def _limit(value: int | None) -> float:
    return inf if value is None else value


class PartitionLosses:
    """Both ends of a `LossQuery`."""

    def __init__(self, context: BrokerContext, floor: Floor, queues: QueuesHandler) -> None:
        self._context = context
        self._catalogue = context.catalogue
        self._floor = floor
        self._queues = queues
        self._rpc = LeaderRpc(
            context,
            ("loss_query", LossQuery),
            ("loss_answer", pb.PreviewLossResponse),
            self._serve,
            resend_seconds=RESEND_SECONDS,
        )

    async def ask(self, topic: Topic, queries: Mapping[int, LossQuery]) -> list[Loss]:
        """Send each query to the leader of its partition. Partitions that do not answer give a row `UNKNOWN`."""
        if topic.restoring:
            return []  # its partitions are closed, and hold nothing that the backup lacks
        answers = await gather(partial(self._start, topic, number, query) for number, query in queries.items())
        rows = [row for answer in answers for row in answer.losses]
        if failed := [str(number) for number, answer in zip(queries, answers, strict=True) if answer.error.code]:
            partitions = first_few(failed)
            rows.append(
                unknown(Loss.TOPIC, topic.name, f"no count has come from partition {partitions}; see quorumlog doctor")
            )
        return rows

    async def ask_all(self, topic: Topic, query: LossQuery) -> list[Loss]:
        """`ask` every partition the same."""
        return await self.ask(topic, dict.fromkeys(range(len(topic.partitions)), query))

    def _start(self, topic: Topic, partition: int, query: LossQuery, done: _Reply) -> None:
        addressed = LossQuery(topic_id=topic.topic_id, partition=partition)
        addressed.MergeFrom(query)
        self._rpc.start(topic.partitions[partition].group_id, addressed, CALL_SECONDS, done)

    def _serve(self, query: LossQuery, reply: _Reply) -> None:
        self._context.tasks.answer(pb.PreviewLossResponse, self._answer(query), reply)

    async def _answer(self, query: LossQuery) -> pb.PreviewLossResponse:
        await self._context.metadata.current()  # a queue may have been attached through another node just now
        found = self._context.router.find(query.topic_id, "", query.partition)
        if isinstance(found, pb.Error):
            raise Refused(found)
        if (leader := self._context.leaders.of(found.replica)) is None:
            raise Refused(self._context.router.not_leader(found))
        await leader.confirmed()
        return pb.PreviewLossResponse(losses=await self._count(leader, found.topic, query))

    async def _count(self, leader: LeaderTerm, topic: Topic, query: LossQuery) -> Iterable[Loss]:
        replica = leader.replica
        subject = query.WhichOneof("subject")
        if subject == "queue_id":
            dispatcher = self._dispatcher(replica, query.queue_id)
            timers = _timers(replica, with_halves=not query.only_waiting) if dispatcher.queue.owns_topic else []
            return (jobs.purged(dispatcher) if query.only_waiting else jobs.unsettled(dispatcher)) + timers
        if subject == "limits":
            row = await self._over_limits(leader, query.limits)
            return [row, *_timers(replica)] if query.limits.may_expire else [row]
        rows: list[Loss] = []
        try:
            readers = await self._floor.readers(leader)
        except Refused:
            if not leader.active:
                raise
            readers = self._floor.known(leader)
            rows.append(unknown(Loss.TOPIC, topic.name, "not all coordinators have told what their groups need"))
        if subject == "everything":
            end = replica.high_watermark
            rows += _backlogs(topic, readers, await self._only_archived(leader, topic, readers, end))
            rows += _timers(replica)
        elif subject == "before_offset":
            end = min(query.before_offset, replica.high_watermark)
            if archived := await self._only_archived(leader, topic, readers, end):
                rows.append(Loss(kind=Loss.RECORDS, name=topic.name, count=len(archived)))
                rows += _backlogs(topic, readers, archived)
        else:
            return [*rows, *await self._under_configs(leader, topic, query.configs, readers)]
        return [*rows, *self._records_below(replica, topic, end, readers)]

    async def _only_archived(self, leader: LeaderTerm, topic: Topic, readers: list[Reader], end: int) -> range:
        """The offsets below `end` that consumers can get only from an archive."""
        replica = leader.replica
        stored = [reader.archived for reader in readers]
        if (source := source_of(topic, replica)) is not None and replica.visible_start_offset > 0:
            first = await self._context.archive.lookups.start(source, replica.visible_start_offset, or_estimate=True)
            if not leader.active:
                raise Refused(leader.not_leader())
            stored = [range(first, replica.visible_start_offset)]
        return only_archived(stored, min(end, replica.visible_start_offset), replica.deleted_below)

    async def _under_configs(
        self, leader: LeaderTerm, topic: Topic, configs: LossQuery.Configs, readers: list[Reader]
    ) -> Iterable[Loss]:
        """Records that only a queue's open jobs hold back count too: they go as fast as its workers settle those."""
        replica = leader.replica
        assert replica.partition is not None
        start = await self._start_under(leader, topic, configs.values, readers)
        start = max(start, min(configs.source_start, replica.high_watermark))
        end = max(start, await self._compacted_end(leader, topic, configs.values, readers))
        rows = self._records_below(replica, topic, end, readers, waits_for_jobs=True)
        # Which records are tombstones, or are replaced by a later one, is known only after reading them all.
        return rows if end == replica.partition.offset_limit(start) else map(_at_most, rows)

    def _records_below(
        self, replica: Replica, topic: Topic, end: int, readers: list[Reader], *, waits_for_jobs: bool = False
    ) -> Iterator[Loss]:
        assert replica.partition is not None
        start = replica.visible_start_offset
        has_gaps = replica.partition.compaction.offset > start
        precision = Loss.AT_MOST if has_gaps else Loss.EXACT
        queues = self._catalogue.queues_of(topic.topic_id)
        if not any(queue.owns_topic for queue in queues):  # there, records are the queue's jobs, or are settled
            yield Loss(kind=Loss.RECORDS, name=topic.name, count=max(0, end - start), precision=precision)
        for queue in queues:
            if queue.policy.follows_retention or not waits_for_jobs:
                yield from jobs.below(self._dispatcher(replica, queue.queue_id), end)
        for reader in readers:
            if (owner := _OWNERS.get(reader.kind)) is None:
                continue
            if owner == Loss.MQTT_SESSIONS:  # what they are owed may lie before the start that clients see
                count = max(0, end - max(replica.log_start_offset, reader.offset))
                count = min(count, count if reader.unread_max is None else reader.unread_max)
                yield Loss(kind=Loss.UNREAD, owner=owner, count=count, precision=Loss.AT_MOST)
            else:
                count = max(0, end - max(start, reader.offset))
                kind = Loss.UNARCHIVED if owner == Loss.ARCHIVE else Loss.UNREAD
                yield Loss(kind=kind, owner=owner, name=reader.name, topic=topic.name, count=count, precision=precision)

    def _dispatcher(self, replica: Replica, queue_id: int) -> Dispatcher:
        if (dispatcher := self._queues.running(replica.group_id, queue_id)) is None:
            raise Refused(make_error(pb.NOT_YET_AVAILABLE, "a queue is not ready"))
        return dispatcher

    async def _start_under(
        self, leader: LeaderTerm, topic: Topic, configs: Mapping[str, str], readers: list[Reader]
    ) -> int:
        """Where the log would start once retention has applied these configs, and no queue holds it back."""
        config = effective(configs)
        oldest_ms = None if config.retention_ms is None else self._oldest_ms(config.retention_ms)
        if oldest_ms is not None and oldest_ms <= topic.restored_at_ms:
            oldest_ms = None
        floor = min((reader.offset for reader in readers), default=None) if config.keeps_unread else None
        return await self._search(leader, config.retention_bytes, oldest_ms, floor)

    async def _compacted_end(
        self, leader: LeaderTerm, topic: Topic, configs: Mapping[str, str], readers: list[Reader]
    ) -> int:
        """The offset below which these configs let compaction remove records that the present ones keep."""
        replica = leader.replica
        assert replica.partition is not None
        if (config := compaction_config(configs)) is None:
            return 0
        if not is_compacted(topic.configs):
            return replica.high_watermark
        end = 0
        if _lowers_tombstones(topic.configs, configs):
            floor = min((reader.offset for reader in readers), default=inf) if config.keeps_unread else inf
            end = replica.partition.compaction.tombstones_before(self._oldest_ms(config.tombstone_ms), floor)
            if config.tombstone_ms <= AT_ONCE_MS:  # also those that the next pass is the first to see
                end = replica.high_watermark
        if _lowers_lag(topic.configs, configs):
            old_enough_end = await self._search(leader, None, self._oldest_ms(config.min_lag_ms), None)
            if old_enough_end > replica.partition.dirty_offset:
                end = max(end, old_enough_end)
        return end

    async def _over_limits(self, leader: LeaderTerm, limits: LossQuery.Limits) -> Loss:
        altered = limits.altered
        expired_end = 0
        if jobs.lowers_ttl(self._dispatcher(leader.replica, altered.queue_id).queue.policy, altered.policy):
            expired_end = await self._search(leader, None, self._oldest_ms(altered.policy.ttl_ms), None)
        dispatcher = self._dispatcher(leader.replica, altered.queue_id)
        if limits.may_expire and not dispatcher.worker_count:
            return of_queue(altered, Loss.JOBS, sum(row.count for row in jobs.unsettled(dispatcher)), Loss.AT_MOST)
        return jobs.over_limits(dispatcher, altered.policy, expired_end)

    def _oldest_ms(self, age_ms: int) -> int:
        return max(0, self._context.clock.wall_ms() + AT_ONCE_MS - age_ms)

    async def _search(
        self, leader: LeaderTerm, size_bytes: int | None, oldest_ms: int | None, floor: int | None
    ) -> int:
        """The first offset that these limits keep. It is retention's own search."""
        replica = leader.replica
        search = ExpirySearch(
            extent=extent_of(replica),
            retention_bytes=size_bytes,
            oldest_ms=oldest_ms,
            start_min=replica.log_start_offset,
            start_max=replica.high_watermark,
            has_queues=False,
            aged=None,
            floor=floor,
        )
        expiry = await Callback[Expiry | Missed](partial(self._context.multi.searches.submit, replica, search.run))
        if isinstance(expiry, Missed) or not leader.active:
            raise Refused(make_error(pb.NOT_YET_AVAILABLE, "the log could not be searched"))
        return expiry.start


def _backlogs(topic: Topic, readers: list[Reader], archived: range) -> list[Loss]:
    """What groups have yet to read of these archived offsets. The files stay, but no group can go on there."""
    rows = []
    for reader in readers:
        unread = range(max(reader.offset, archived.start), archived.stop)
        if reader.kind == pb.READER_GROUP and unread:
            rows.append(Loss(kind=Loss.UNREAD, owner=Loss.GROUP, name=reader.name, topic=topic.name, count=len(unread)))
    return rows


def _timers(replica: Replica, *, with_halves: bool = True) -> list[Loss]:
    assert replica.partition is not None
    timers = replica.partition.timers
    name = replica.descriptor.topic
    return [
        Loss(kind=Loss.SCHEDULES, name=name, count=len(timers.schedules)),
        Loss(kind=Loss.DELAYED, name=name, count=timers.delayed + (len(timers.halves) if with_halves else 0)),
    ]


def _at_most(row: Loss) -> Loss:
    row.precision = Loss.AT_MOST
    return row
