"""Asks the leaders of a topic's partitions which keys wait there, and answers as such a leader.

A leader reads its backlog at the first question of its term, and later only the new records.
"""

import itertools
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final, override

from quorumlog.common.queues.key_hashes import hash_of_key
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.core.service import Service
from quorumlog.node.compaction.cleaner import STEP_RECORDS, end_of
from quorumlog.node.metadata.key_placement import KeyHash, guarded_queues
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.queues.waiting_keys import KeyStretch, WaitingKeys, misfits_of, summarize
from quorumlog.node.replica.records import plan_read
from quorumlog.node.replica.replica import CommittedEntry, Replica
from quorumlog.node.replica.searches import Missed
from quorumlog.node.storage.kv.interface import Storage
from quorumlog.node.storage.log.batches import entry_to_wire
from quorumlog.node.storage.log.reads import ReadPlan, read_records
from quorumlog.node.storage.log.view import LogView
from quorumlog.node.util.tasks import Callback, Refused, Turns
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import CONTROL, BatchInvalid, offsets_of, open_batch
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ConfigureQueues, QueueCommand, WaitingKeysAnswer, WaitingKeysQuery
from quorumlog.raft import EntryKind

CALL_SECONDS: Final = 5.0
RESEND_SECONDS: Final = (1.0, 2.0)
READ_BYTES: Final = 256 << 10
RECORDS_MAX: Final = 50_000
"""Only so many records at the end of a backlog are read, because writes wait meanwhile."""
KEYS_MAX: Final = 100_000
"""How many keys a node remembers. Its partitions share them evenly."""
EVIDENCE_KEYS: Final = 64
"""If a hash fits so many keys, that is no chance. It is then taken to fit those that were not read, too."""
DOUBT_SECONDS: Final = 60.0
"""How long a hash is not offered after a write that it did not fit. Each offer may cost changes of the metadata."""
IDLE_SECONDS: Final = 120.0
"""When the keys of a partition are dropped that nobody asks about."""


@dataclass(eq=False)
class _Census:
    """What one leader knows, for one partition count."""

    partitions: int
    used_at: float
    floor: int = 0
    """The floor at the last question. It falls if a queue is attached."""
    waiting: WaitingKeys = field(default_factory=partial(WaitingKeys, 0))
    misfit_at: dict[KeyHash, float] = field(default_factory=dict)
    """For each hash: when a write last arrived that it did not fit."""
    reading: Turns = field(default_factory=Turns)


class KeyCensus(Service):
    """Both ends of a `WaitingKeysQuery`."""

    def __init__(self, context: BrokerContext, storage: Storage) -> None:
        self.claims: dict[LeaderTerm, Collection[int]] = {}
        """The keys, by `hash_of_key`, that each leader is asking about in order to append them. They count as waiting,
        so that two partitions cannot both take a key.
        """
        self._context = context
        self._storage = storage
        self._censuses: dict[LeaderTerm, _Census] = {}
        self._places = itertools.count()
        self._rpc = LeaderRpc(
            context,
            ("waiting_keys_query", WaitingKeysQuery),
            ("waiting_keys_answer", WaitingKeysAnswer),
            self._serve,
            resend_seconds=RESEND_SECONDS,
        )

    async def ask(self, topic: Topic, queries: list[WaitingKeysQuery]) -> list[WaitingKeysAnswer]:
        """Send each partition its query, after filling in what all queries share. Raises Refused."""
        for partition, query in zip(topic.partitions, queries, strict=True):
            query.group_id = partition.group_id
            query.catalogue_version = self._context.catalogue.catalogue_version
        answers = await self._rpc.call_all([(query.group_id, query) for query in queries], CALL_SECONDS)
        for number, answer in enumerate(answers):
            if answer.error.code:
                message = f"cannot tell which keys wait in partition {number} of topic {topic.name!r}"
                hint = "try again, or run quorumlog doctor"
                raise Refused(make_error(pb.NOT_YET_AVAILABLE, f"{message}: {answer.error.message}", hint=hint))
        return answers

    def note_write(self, leader: LeaderTerm, partitions: int, keys: Collection[bytes]) -> None:
        """Remember which hashes a write does not fit, even if it will be refused."""
        misfits = misfits_of(keys, leader.replica.descriptor.partition, partitions)
        self._census(leader, partitions).misfit_at.update(dict.fromkeys(misfits, self._context.clock.now()))

    def waits_at(self, leader: LeaderTerm, key: bytes) -> bool:
        """Whether the key waited in the log of this node's leader when that last answered."""
        census = self._censuses.get(leader)
        return census is not None and hash_of_key(key) in census.waiting.last_offsets

    @override
    def tick(self, now: float) -> None:
        """Free what is no longer asked for."""
        for leader, census in list(self._censuses.items()):
            if not leader.active or now > census.used_at + IDLE_SECONDS:
                del self._censuses[leader]

    def _census(self, leader: LeaderTerm, partitions: int) -> _Census:
        now = self._context.clock.now()
        census = self._censuses.get(leader)
        if census is None or census.partitions != partitions:
            census = _Census(partitions, now)
            self._censuses[leader] = census
        census.used_at = now
        return census

    def _serve(self, query: WaitingKeysQuery, reply: Callable[[WaitingKeysAnswer], None]) -> None:
        self._context.tasks.answer(WaitingKeysAnswer, self._answer(query), reply)

    async def _answer(self, query: WaitingKeysQuery) -> WaitingKeysAnswer:
        context = self._context
        if context.catalogue.catalogue_version < query.catalogue_version:
            await context.metadata.current()
        if (found := context.router.find_group(query.group_id)) is None:
            raise Refused(make_error(pb.UNKNOWN_TOPIC, "the topic was deleted"))
        if (leader := context.leaders.serving.get(query.group_id)) is None:
            raise Refused(context.router.not_leader(found))
        if query.HasField("list_from"):
            return await self._list(leader, found.topic, query.list_from)
        # A write moves from the claims to the log's tail, and from there to the committed records. Look in that order.
        claimed = [key for key in query.keys if key in self.claims.get(leader, ())]
        await self._commit_tail(leader, query.catalogue_version)
        census = self._census(leader, len(found.topic.partitions))
        await census.reading.take(next(self._places))
        try:
            answer = await self._count(leader, found.topic, census, query.keys)
        finally:
            census.reading.release()
        answer.keys.extend(claimed)
        return answer

    async def _commit_tail(self, leader: LeaderTerm, catalogue_version: int) -> None:
        """Wait for the earlier writes, and see to it that no later leader checks keys by older metadata."""
        replica = leader.replica
        assert replica.partition is not None
        own_version = self._context.catalogue.catalogue_version
        result: CommittedEntry | pb.Error | None = None
        if replica.partition.queues.catalogue_version < catalogue_version <= own_version:
            payload = QueueCommand(configure=ConfigureQueues(catalogue_version=own_version)).SerializeToString()
            result = await Callback[CommittedEntry | pb.Error](partial(leader.commit, EntryKind.QUEUE, payload))
        elif leader.active and replica.applied < replica.raft.last_index:
            result = await Callback[CommittedEntry | pb.Error](partial(leader.await_entry, replica.raft.last_index))
        if isinstance(result, pb.Error):
            raise Refused(result)
        await leader.confirmed()

    async def _count(
        self, leader: LeaderTerm, topic: Topic, census: _Census, keys: Collection[int]
    ) -> WaitingKeysAnswer:
        floor = _floor(leader.replica, guarded_queues(self._context.catalogue, topic))
        if floor < census.floor:
            census.waiting = WaitingKeys(floor)
        census.floor = floor
        waiting = census.waiting
        await self._read(leader, census.partitions, waiting, floor, KEYS_MAX // max(1, len(self._censuses)))
        fitting = waiting.fitting(floor)
        doubted_since = self._context.clock.now() - DOUBT_SECONDS
        is_sample = waiting.start > floor and len(waiting.last_offsets) >= EVIDENCE_KEYS
        return WaitingKeysAnswer(
            keys=[key for key in keys if key in waiting.last_offsets],
            fitting=[one for one in fitting if census.misfit_at.get(one, -inf) < doubted_since],
            unread_by=fitting if is_sample else (),
        )

    async def _list(self, leader: LeaderTerm, topic: Topic, start: int) -> WaitingKeysAnswer:
        await leader.confirmed()
        waiting = WaitingKeys(start)
        await self._read(leader, len(topic.partitions), waiting, start, KEYS_MAX // len(topic.partitions))
        return WaitingKeysAnswer(keys=waiting.last_offsets)

    async def _read(self, leader: LeaderTerm, partitions: int, waiting: WaitingKeys, floor: int, keys_max: int) -> None:
        """Bring `waiting` up to the committed records. Raises Refused."""
        replica = leader.replica
        end = replica.high_watermark
        skip_to = end - RECORDS_MAX if waiting.end_offset < end - RECORDS_MAX else 0
        while leader.active:
            waiting.forget(max(floor, skip_to, replica.log_start_offset), keys_max)
            if waiting.end_offset >= end:
                return
            plan = plan_read(replica, waiting.end_offset, end, READ_BYTES)
            read = partial(_read_stretch, self._storage, plan, replica.descriptor.partition, partitions)
            stretch = await Callback[KeyStretch | Missed](partial(self._context.multi.searches.submit, replica, read))
            if isinstance(stretch, KeyStretch) and stretch.end_offset > waiting.end_offset:
                waiting.add(stretch)
            elif stretch is not Missed.CUT:
                raise Refused(make_error(pb.NOT_YET_AVAILABLE, "its log cannot be read now"))
        raise Refused(leader.not_leader())


def _floor(replica: Replica, queues: list[pb.Queue]) -> int:
    """The offset below which these queues have settled everything."""
    assert replica.partition is not None
    partition = replica.descriptor.partition
    floors = [replica.high_watermark]
    for queue in queues:
        if (state := replica.partition.queues.by_id.get(queue.queue_id)) is not None:
            floors.append(state.floor())
        else:
            floors.append(queue.start_offsets[partition] if partition < len(queue.start_offsets) else 0)
    return max(min(floors), replica.log_start_offset)


def _read_stretch(storage: Storage, plan: ReadPlan, partition: int, partitions: int, _: LogView) -> KeyStretch:
    """Runs in a thread. Raises EntryDamaged."""
    last_offsets: dict[bytes, int] = {}
    end = plan.offset
    for batch in map(entry_to_wire, read_records(storage, plan)):
        if not batch.flags & CONTROL:
            with suppress(BatchInvalid):  # no worker gets its records either
                records = zip(open_batch(batch, OPEN_LIMITS).keys, offsets_of(batch, OPEN_LIMITS), strict=True)
                last_offsets.update((key, offset) for key, offset in records if key and offset >= plan.offset)
        end = end_of(batch)
        if end - plan.offset >= STEP_RECORDS:
            break
    return summarize(last_offsets, end, partition, partitions)
