"""Decides what a consumer fetches and from which node, and handles the responses. The caller does the IO."""

import logging
import math
import random
from collections import Counter
from collections.abc import Callable, Collection

from quorumlog.core.consumer.chunk import LIST_RECORDS, Chunk
from quorumlog.core.consumer.cursor import Cursor, Start
from quorumlog.core.consumer.decoded_batch import BATCH_OVERHEAD_BYTES
from quorumlog.core.consumer.fetch_requests import (
    ANSWER_SECONDS,
    Fetch,
    FetchSettings,
    Lookup,
    NodeRequest,
    list_offsets_partition,
    told_epoch,
    told_position,
)
from quorumlog.core.consumer.positions import period_ms
from quorumlog.core.consumer.replica_selector import ReplicaSelector
from quorumlog.core.consumer.turns import Turns
from quorumlog.core.metadata import MetadataCache
from quorumlog.errors import Diverged, OffsetOutOfRange, QuorumlogError, Retriable, TimedOut, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import kind_of
from quorumlog.records import Offset, TopicPartition
from quorumlog.util.backoff import full_jitter

# Limits a fetch response, so that handling it does not block the event loop for long.
RESPONSE_BYTES = 8 << 20
# What the fetches of all partitions together may grow to while the consumer waits for the network.
GROWN_BYTES_MAX = 6 << 20
SLOWNESS_MAX = 32
# If a node has more idle long polls than this, they are cancelled and replaced by a single one.
IDLE_POLLS_MAX = 2
WARNING_SECONDS = 30.0
"""The pause between two warnings that an archive cannot be read."""

_log = logging.getLogger("quorumlog")


class FetchCore:
    """The partitions of one consumer.

    Args:
        settings: its options.
        cache: the partition leaders; updated from responses.
        rng: jitter, and the choice of replicas.
        host: this machine's host name, to prefer a local replica with `any_replica`; empty if unknown.
        coordinated: a consumer group's coordinator assigns the partitions, and removes those of deleted topics.
        clock: monotonic seconds, to time the partitions' turns. By default a turn lasts until its chunk is empty.

    `leaderless` names the topics whose metadata needs a refresh: a partition has no known node to fetch from, or a
    response showed that the cache is stale.
    """

    def __init__(
        self,
        settings: FetchSettings,
        cache: MetadataCache,
        rng: random.Random,
        host: str = "",
        *,
        coordinated: bool = False,
        clock: Callable[[], float] = float,
    ) -> None:
        self.settings = settings
        self.cursors: dict[TopicPartition, Cursor] = {}
        self.leaderless: set[str] = set()
        self.maybe_archived: dict[TopicPartition, int] = {}
        """Where a search for the start or a time has ended, or a trimmed position was. An archive may have more."""
        self.last_retried: QuorumlogError | None = None
        self._replicas = ReplicaSelector(cache, host, rng) if settings.any_replica else None
        self._cache = cache
        self._rng = rng
        self._coordinated = coordinated
        self._warned_at = -math.inf
        """When the latest warning about an archive was logged."""
        self._outstanding_bytes = 0
        self._polls: dict[Fetch, None] = {}
        """The long polls in flight: fetches whose partitions have all been read to their known end."""
        self._slowness: dict[str, int] = {}
        self._turns = Turns(settings.new_chunk, settings.prefetch_bytes, clock)
        self._all_paused = False
        self._paused: dict[TopicPartition, bool] = {}
        self.first_topics: set[bytes] | None = None
        """Ids of the topics that existed when the consumer started; None if its set of topics is fixed.

        With start="latest", a topic created later is read from its beginning.
        """
        self.first_counts: dict[bytes, int] = {}
        """Initial partition counts by topic id. With start="latest", added partitions are read from their beginning."""

    # -- partitions

    def add(
        self, tp: TopicPartition, topic_id: bytes, position: Offset | None, *, skip_nothing: bool = False
    ) -> Cursor:
        """Consume a partition from `position`. If that is None, begin at the `start` option, or with `skip_nothing` at
        the first record.
        """
        assert tp not in self.cursors, f"{tp} is consumed already"
        start = self.settings.start
        new_topic = self.first_topics is not None and topic_id not in self.first_topics
        new_partition = topic_id in self.first_counts and tp.partition >= self.first_counts[topic_id]
        if skip_nothing or (start == "latest" and (new_topic or new_partition)):
            start = "earliest"
        cursor = Cursor(tp, topic_id, position, start)
        cursor.reader = self.settings.reader
        cursor.stop = (self.settings.stop_offsets or {}).get(tp.partition, self.settings.stop_offset)
        if self.settings.before_ms is not None:
            cursor.times_ms = period_ms(cursor.start, self.settings.before_ms)
        self._add(cursor)
        return cursor

    def _add(self, cursor: Cursor) -> None:
        self.cursors[cursor.tp] = cursor
        self._turns.add(cursor)

    def remove(self, tp: TopicPartition) -> Cursor | None:
        """Stop consuming a partition. No more of its records are delivered."""
        cursor = self.cursors.pop(tp, None)
        if cursor is not None:
            cursor.drop()
            self._turns.remove(cursor)
            if self._replicas is not None:
                self._replicas.forget(tp)
        return cursor

    def take_back(self, cursor: Cursor) -> None:
        """Resume a removed partition after its last delivered record. No other member may have owned it meanwhile."""
        cursor.active = True
        cursor.rewind()
        self._add(cursor)

    def is_paused(self, tp: TopicPartition) -> bool:
        """Whether fetching and delivery are suspended for a partition."""
        return self._paused.get(tp, self._all_paused)

    def set_paused(self, partitions: Collection[TopicPartition] | None, paused: bool) -> None:
        """Pause or resume partitions. None means all, including those that are assigned later."""
        running = [cursor for tp, cursor in self.cursors.items() if not self.is_paused(tp)]
        if partitions is None:
            self._all_paused, self._paused = paused, {}
        else:
            self._paused.update(dict.fromkeys(partitions, paused))
        for cursor in running:
            if self.is_paused(cursor.tp) and cursor.resolved:
                cursor.rewind()  # drop its buffered records, to free `prefetch_bytes` for other partitions

    # -- requests

    def lookups(self, now: float) -> list[Lookup]:
        """Return the lookups to send now, for partitions whose start or stop offset is unknown."""
        lookups: dict[str, Lookup] = {}
        for cursor in self.cursors.values():
            if cursor.fetching or not self._unresolved(cursor):
                continue
            address = self._leader(cursor) if cursor.error is None and now >= cursor.retry_at else None
            if address is None:
                continue
            cursor.fetching = True
            lookup = lookups.setdefault(
                address, Lookup(address, {}, stops=pb.ListOffsetsRequest(), starts=pb.ListOffsetsRequest())
            )
            lookup.generations[cursor] = cursor.generation
            if self.settings.stop is not None and cursor.stop is None:
                lookup.stops.partitions.append(self._where(cursor, self.settings.stop))
            if not cursor.resolved:
                assert cursor.start is not None, "a cursor without a position has a start"
                question = self._where(cursor, cursor.start)
                question.before_gap = True  # so that the reader learns of lost records
                lookup.starts.partitions.append(question)
        return list(lookups.values())

    def _where(self, cursor: Cursor, position: Start) -> pb.ListOffsetsPartition:
        question = list_offsets_partition(cursor.topic_id, cursor.tp.topic, cursor.tp.partition, position)
        question.local_only = self.settings.has_archive
        if self.settings.read_uncommitted:
            question.isolation = pb.READ_UNCOMMITTED
        return question

    def looked_up(
        self, lookup: Lookup, stops: pb.ListOffsetsResponse, starts: pb.ListOffsetsResponse, now: float
    ) -> None:
        """Apply the responses to both requests of a lookup."""
        self._land(lookup)
        stop_by_id = {(listed.topic_id, listed.partition): listed for listed in stops.offsets}
        start_by_id = {(listed.topic_id, listed.partition): listed for listed in starts.offsets}
        for cursor in lookup.cursors():
            key = cursor.topic_id, cursor.tp.partition
            start, stop = start_by_id.get(key), stop_by_id.get(key)
            refusal = next((found.error for found in (start, stop) if found is not None and _is_refusal(found)), None)
            if refusal is not None:
                if refusal.awaits_archive:
                    self.warn_of_archive(from_wire(refusal), now)
                self._redirect(cursor, refusal, lookup.address)
                self.back_off(cursor, from_wire(refusal), now)
                continue
            self._resolve(cursor, start, stop)
            if self._unresolved(cursor):
                left_out = f"{lookup.address} returned no offset for {cursor.tp}"
                self.back_off(cursor, Retriable(left_out, hint="check the node's log"), now)

    def _unresolved(self, cursor: Cursor) -> bool:
        return not cursor.resolved or self._lacks_stop(cursor)

    def _lacks_stop(self, cursor: Cursor) -> bool:
        return self.settings.stop is not None and cursor.stop is None

    def _resolve(self, cursor: Cursor, start: pb.ListedOffset | None, stop: pb.ListedOffset | None) -> None:
        if start is not None and not cursor.resolved:
            first = cursor.start
            position = Offset(start.offset) if first == "earliest" else told_position(start.offset, start)
            cursor.move(position, looked_up=True)
            cursor.start = first  # kept to repeat the lookup if retention deletes the offset before the first read
            if first != "latest" and start.offset > 0 and not self.settings.has_archive:
                self.maybe_archived[cursor.tp] = start.offset
        if stop is None:
            return
        cursor.stop = stop.offset
        cursor.in_doubt = cursor.fetch_offset >= stop.offset and cursor.fetch_epoch not in (None, told_epoch(stop))
        if cursor.in_doubt or cursor.reading.looked_up:  # the start offset, looked up second, may exceed the stop
            return
        end = max(stop.offset, stop.high_watermark)
        if self.settings.stop == "latest" and self.settings.reset == "raise" and cursor.fetch_offset > end:
            # A position beyond the log end is an error, and must not count as having reached the stop.
            cursor.error = OffsetOutOfRange(
                f"{cursor.tp}: offset {cursor.fetch_offset} is beyond the end, {end}",
                hint="begin at earliest, latest or an offset up to the end",
                log_start_offset=-1,
                log_end_offset=end,
            )

    def fetches(self, now: float) -> list[Fetch]:
        """Return the requests to make now."""
        ration = self._turns.ration(now)
        enough = min(self.settings.partition_bytes, ration or self.settings.partition_bytes) // 2
        wanted: dict[tuple[bool, str], list[Cursor]] = {}
        for cursor in self.cursors.values():
            is_live = cursor.fetch_offset >= cursor.archived_below
            if is_live and not cursor.fetching and self._wants(cursor, now, enough):
                address = self._source(cursor, now)
                if address is not None:
                    # While memory is short, backlogs get fetches of their own, after those of the quiet partitions.
                    later = ration is not None and cursor.high_watermark - cursor.fetch_offset > LIST_RECORDS
                    wanted.setdefault((later, address), []).append(cursor)
        fetches = []
        self._turns.crowded = False
        # Longest waiting first: in a fixed order, the first leaders could use up the budget every time.
        in_order = sorted(wanted.items(), key=lambda one: (one[0][0], min(cursor.asked_at for cursor in one[1])))
        for (_, address), cursors in in_order:
            budget = self.settings.prefetch_bytes - self.buffered_bytes - self._outstanding_bytes
            if budget <= 0:
                self._turns.crowded |= any(self._turns.is_empty(cursor) for cursor in cursors)
                continue
            slowness = self._slowness.get(address, 1)
            for cursor in cursors:
                cursor.fetch_bytes = self._next_size(cursor, now) if ration is None else max(1, 2 * enough)
            wanted_bytes = min(RESPONSE_BYTES, sum(cursor.fetch_bytes for cursor in cursors)) // slowness
            if is_poll := all(cursor.fetch_offset >= cursor.high_watermark for cursor in cursors):
                # A long poll reserves prefetch budget even if no records come, so all polls together get half of the
                # budget. But each gets enough for one batch, which a node returns regardless of the limit.
                share = self.settings.prefetch_bytes * len(cursors) // (2 * len(self.cursors))
                wanted_bytes = min(wanted_bytes, max(share, self.settings.partition_bytes))
            max_bytes = min(budget, max(1, wanted_bytes))
            self._outstanding_bytes += max_bytes
            for cursor in cursors:
                cursor.fetching = True
                cursor.asked_at = now
            generations = {cursor: cursor.generation for cursor in cursors}
            fetches.append(Fetch(address, generations, max_bytes, now, slowness))
            if is_poll:
                self._polls[fetches[-1]] = None
        return fetches

    def _next_size(self, cursor: Cursor, now: float) -> int:
        """A partition has one fetch in flight, so a distant consumer that keeps up needs larger ones."""
        if now > cursor.grows_until:
            return max(self.settings.partition_bytes, cursor.fetch_bytes // 2)
        share = min(GROWN_BYTES_MAX, self.settings.prefetch_bytes // 4) // len(self.cursors)
        return max(self.settings.partition_bytes, min(2 * cursor.fetch_bytes, share))

    def give_up_idle(self, now: float) -> list[Fetch]:
        """Return the idle long polls to cancel, so that `fetches` can combine their partitions in one poll per node.

        After a leader change, partitions find the new leader one by one, and each would otherwise keep its own poll.
        Every poll reserves prefetch budget, so the more polls a node has, the sooner they count as idle.
        """
        idle: dict[str, list[Fetch]] = {}
        polls_at = Counter(poll.address for poll in self._polls)
        for poll in self._polls:
            # Past `max_wait`, either the response is in flight or the node is silent, which the timeout detects.
            if self.settings.max_wait / polls_at[poll.address] <= now - poll.asked_at < self.settings.max_wait:
                idle.setdefault(poll.address, []).append(poll)
        given_up = [poll for polls in idle.values() if len(polls) > IDLE_POLLS_MAX for poll in polls]
        for poll in given_up:
            self._land(poll)
            poll.generations.clear()
        return given_up

    def wants_archive(self, cursor: Cursor, now: float) -> bool:
        """Whether a partition is ready for more records, which only the archive has."""
        is_live = cursor.fetch_offset >= cursor.archived_below
        return not is_live and not cursor.fetching and self._wants(cursor, now, self.settings.partition_bytes // 2)

    def _wants(self, cursor: Cursor, now: float, enough_bytes: int) -> bool:
        if not cursor.resolved or cursor.error is not None or now < cursor.retry_at:
            return False
        if self.is_paused(cursor.tp):
            return False
        if cursor.in_doubt:
            return True
        if self._lacks_stop(cursor) or (cursor.stop is not None and cursor.fetch_offset >= cursor.stop):
            return False
        return cursor.buffered_bytes < max(1, enough_bytes)

    def _leader(self, cursor: Cursor) -> str | None:
        address = self._cache.leader(cursor.tp.topic, cursor.tp.partition)
        if address is None:
            self.leaderless.add(cursor.tp.topic)
        return address

    def _source(self, cursor: Cursor, now: float) -> str | None:
        """Return the address to fetch from: the selected replica with `any_replica`, or else the leader."""
        if self._replicas is None:
            return self._leader(cursor)
        chosen = self._replicas.address(cursor.tp)
        leader = self._leader(cursor) if chosen is None or self._replicas.take_doubt(cursor.tp, now) else None
        if chosen is not None and chosen == leader:
            # The chosen replica has been returning no records, and is itself the cached leader. It may have been
            # deposed, so refresh the metadata.
            self.leaderless.add(cursor.tp.topic)
        return leader or chosen

    def next_wakeup(self, now: float) -> float | None:
        """Return when the next retry backoff ends, in monotonic seconds; None if no partition is backing off."""
        times = [cursor.retry_at for cursor in self.cursors.values() if cursor.retry_at > now and cursor.error is None]
        return min(times, default=None)

    # -- answers

    def fetched(self, fetch: Fetch, response: pb.FetchResponse, now: float) -> None:
        """Apply a fetch response."""
        self._land(fetch)
        # Halving the slowness asks for twice the bytes in half the time. So halve it only if this response came fast
        # enough to meet that stricter limit.
        seconds = now - fetch.asked_at
        if seconds < self.settings.max_wait + ANSWER_SECONDS * fetch.slowness / 8:
            self._slowness[fetch.address] = max(1, fetch.slowness // 2)
        if response.HasField("error") and response.error.code != pb.OK:
            for cursor in fetch.cursors():
                self._refused(cursor, response.error, fetch.address, now)
            return
        by_tp = {TopicPartition(part.topic, part.partition): part for part in response.partitions}
        by_id = {(part.topic_id, part.partition): part for part in response.partitions}
        for cursor in fetch.cursors():
            part = by_id.get((cursor.topic_id, cursor.tp.partition)) or by_tp.get(cursor.tp)
            if part is None:
                continue
            if part.HasField("error") and part.error.code != pb.OK:
                self._refused(cursor, part.error, fetch.address, now)
            elif self._replicas is not None:
                self._take_from_any(self._replicas, cursor, part, fetch.address, now)
            else:
                self._take(cursor, part)
            # Twice as much must still come in time.
            if cursor.buffered and cursor.fetch_offset < cursor.high_watermark and seconds < ANSWER_SECONDS / 2:
                cursor.grows_until = now + seconds

    def _take_from_any(
        self, replicas: ReplicaSelector, cursor: Cursor, part: pb.FetchedPartition, address: str, now: float
    ) -> None:
        if replicas.address(cursor.tp) not in (None, address):
            # The leader was asked only for the log end, so ignore its records. They could put this consumer ahead of
            # its chosen replica, which would then refuse the next fetch although it is healthy.
            cursor.high_watermark = part.high_watermark
            return
        if cursor.failures:
            replicas.served(cursor.tp)
        if part.high_watermark <= cursor.fetch_offset < cursor.high_watermark:
            replicas.turn_from(cursor.tp, address)
        replicas.answered(cursor.tp, now, with_records=bool(part.batches))
        self._take(cursor, part)

    def _take(self, cursor: Cursor, part: pb.FetchedPartition) -> None:
        cursor.failures = 0
        cursor.in_doubt = False
        cursor.high_watermark = part.high_watermark
        cursor.log_start_offset = part.log_start_offset
        cursor.note_compaction(part)
        if self.settings.stop == "latest" and cursor.stop is not None and cursor.fetch_offset < cursor.stop:
            # Compaction may remove a record in favour of a newer one past the stop. Read on, or that key would be
            # missed.
            cursor.stop = max(cursor.stop, part.compacted_offset)
        for batch in part.batches:
            end = batch.base_offset + batch.last_offset_delta + 1
            if end <= cursor.fetch_offset:
                continue
            cursor.buffered.append(batch)
            cursor.buffered_bytes += len(batch.payload) + BATCH_OVERHEAD_BYTES
            cursor.fetch_offset = end
            cursor.fetch_epoch = batch.leader_epoch

    def failed(self, asked: NodeRequest, error: QuorumlogError, now: float) -> None:
        """Handle a request that got no response."""
        self._land(asked)
        # The connection may time out before the fetch does, because a ping's reply queues behind the response.
        if isinstance(asked, Fetch) and (isinstance(error, TimedOut) or now - asked.asked_at > ANSWER_SECONDS):
            # On a slow link the same request would time out again, so ask for less. Also allow more time, because a
            # node returns a whole batch however little is requested.
            self._slowness[asked.address] = min(SLOWNESS_MAX, 2 * asked.slowness)
        self._cache.forget_node(asked.address)
        if self._replicas is not None:
            self._replicas.turn_from_node(asked.address)
            self.leaderless.update(cursor.tp.topic for cursor in asked.cursors())
        for cursor in asked.cursors():
            self.back_off(cursor, error, now)

    def _land(self, asked: NodeRequest) -> None:
        """Mark a request as finished, and release its budget."""
        if isinstance(asked, Fetch):
            self._polls.pop(asked, None)
            self._outstanding_bytes -= asked.max_bytes
            asked.max_bytes = 0  # release it only once, even if handling the response fails halfway
        for cursor in asked.cursors():
            cursor.fetching = False

    def _refused(self, cursor: Cursor, wire: pb.Error, address: str, now: float) -> None:
        error = from_wire(wire)
        is_trimmed = isinstance(error, OffsetOutOfRange) and cursor.fetch_offset < wire.log_start_offset
        was_deleted = cursor.fetch_offset < wire.deleted_below
        if is_trimmed and self.settings.has_archive and not was_deleted:
            cursor.archived_below = wire.log_start_offset
            cursor.high_watermark = wire.log_end_offset
            cursor.in_doubt = False
        elif isinstance(error, OffsetOutOfRange):
            if was_deleted and self.settings.has_archive:  # it may go on in the archive, where epochs are unknown
                error.log_start_offset = wire.deleted_below
                wire.ClearField("leader_epoch")
            elif is_trimmed and not was_deleted:
                self.maybe_archived[cursor.tp] = cursor.fetch_offset
            self._out_of_range(cursor, error, wire)
        elif isinstance(error, Diverged) and self.settings.on_diverged == "reset":
            cursor.rewind()  # the logs may diverge among records fetched but not yet delivered
            if cursor.next_offset() > error.end_offset:
                cursor.move(told_position(error.end_offset, wire))
        else:
            if wire.awaits_archive:
                self.warn_of_archive(error, now)
            self._redirect(cursor, wire, address)
            self.back_off(cursor, error, now)
            if self._replicas is not None and error.retriable:
                self._ask_another(self._replicas, cursor, wire, address, now)

    def warn_of_archive(self, error: QuorumlogError, now: float) -> None:
        """Log an error that is retried for as long as it lasts, which the program would never see."""
        if now >= self._warned_at + WARNING_SECONDS:
            self._warned_at = now
            _log.warning("waiting for the archive: %s", error)

    def _ask_another(self, replicas: ReplicaSelector, cursor: Cursor, wire: pb.Error, address: str, now: float) -> None:
        if any_left := replicas.turn_from(cursor.tp, address):
            cursor.retry_at = now
        # Refresh the metadata if all replicas have refused: there may be a new leader, and only the leader reports that
        # an offset is gone. Also refresh it if the error shows that the cache is stale. For example, with
        # `any_replica`, NOT_LEADER means that the node has no replica of the partition.
        if not any_left or kind_of(wire.code).refresh_metadata:
            self.leaderless.add(cursor.tp.topic)

    def _redirect(self, cursor: Cursor, wire: pb.Error, address: str) -> None:
        """Update the cached leader from an error."""
        tp = cursor.tp
        news = wire.HasField("leader") and self._cache.learn_leader(tp.topic, tp.partition, wire.leader)
        if not news and kind_of(wire.code).refresh_metadata:
            self._cache.forget_leader(tp.topic, tp.partition, address)
        if news and wire.leader.address not in self._cache.addresses():
            # The new leader is an unknown node. Refresh the node list now, while some known nodes still answer.
            self.leaderless.add(tp.topic)

    def _out_of_range(self, cursor: Cursor, error: OffsetOutOfRange, wire: pb.Error) -> None:
        reset = self.settings.reset
        start = cursor.start if cursor.last_taken is None and not cursor.buffered else None
        # If no record has been received yet, look up the start offset again. Do not do so for "latest", because that
        # would skip the records appended since the first lookup.
        if start is not None and start != "latest" and not wire.in_gap:
            cursor.move(Offset(-1))
            cursor.start = start
        elif reset == "raise":
            error.args = (f"{cursor.tp}: {error.message}",)
            error.message = f"{cursor.tp}: {error.message}"
            cursor.error = error
        else:
            offset = error.log_start_offset if reset == "earliest" else error.log_end_offset
            cursor.move(told_position(offset, wire), looked_up=True)
            cursor.start = start  # `move` cleared the `start` option; restore it if no record has been received yet

    def back_off(self, cursor: Cursor, error: QuorumlogError, now: float) -> None:
        """Schedule a retry, or keep the error for the user if it is not retriable."""
        # Nodes learn of a deleted topic before a consumer group's members do. Keep retrying until the coordinator takes
        # the partition away.
        taken_away = self._coordinated and error.code == "UNKNOWN_TOPIC"
        if not error.retriable and not taken_away:
            cursor.error = error
            return
        self.last_retried = error
        cursor.failures += 1
        # The first redirect is followed at once.
        wait = 0.0 if cursor.failures == 1 and error.leader else full_jitter(cursor.failures, self._rng)
        cursor.retry_at = now + max(wait, error.retry_after_seconds)

    # -- delivery

    @property
    def buffered_bytes(self) -> int:
        """Bytes fetched and not yet delivered."""
        return sum([cursor.buffered_bytes for cursor in self.cursors.values()])

    def take(self) -> Chunk | None:
        """Begin the next partition's turn, and return its records; None if no partition has any.

        Raises:
            QuorumlogError: a partition cannot be read any further. Moving its position clears the error.
        """
        return self._turns.take()

    @property
    def at_stop(self) -> bool:
        """Whether every partition has reached its stop offset; False if one has none, or if there are no partitions."""
        return bool(self.cursors) and all(cursor.at_stop for cursor in self.cursors.values())


def _is_refusal(listed: pb.ListedOffset) -> bool:
    return listed.HasField("error") and listed.error.code != pb.OK
