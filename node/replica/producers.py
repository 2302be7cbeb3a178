"""Idempotent producer state of a partition, for deduplicating retries (KIP-98, KIP-360).

A producer is known by its id; each of its batches carries the producer's epoch and the sequence number of its first
record. The last five batches per producer are remembered, because a client keeps at most five in flight.

This state is derived from the log: every replica computes it from the same entries, and a snapshot preserves it when
entries are trimmed. The leader also tracks the batches that are not applied yet, in an *overlay* that it drops when it
loses leadership.

Producers expire by the *partition's time*, a clock derived from the entries' append times and equal on all replicas.
"""

from collections.abc import Iterable, Iterator, MutableMapping
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, override

from quorumlog.proto import internal_pb2

SEQUENCE_MODULUS = 1 << 31
"""Sequence numbers count records, and wrap to 0 at this value."""

BATCHES_REMEMBERED = 5
"""How many of each producer's latest batches are remembered. Equals the client's in-flight limit per partition."""

PRODUCER_TTL_MS = 7 * 24 * 3600 * 1000
"""A producer that has written nothing for this long, by the partition's own time, is forgotten."""

PRODUCERS_MAX = 100_000
"""Above this count, the producers that have been idle longest expire early."""

PRODUCER_TTL_MS_MIN = 24 * 3600 * 1000
"""No producer expires sooner than this, even above PRODUCERS_MAX: clients rely on it."""

RECENT_MAX = 2048
"""The most producers kept as objects; the rest are kept serialized. Encoding one is slow, and a snapshot
encodes all of them at once.
"""

RECENT_MS = 60_000
"""A producer idle for this long is encoded when another one writes. Otherwise all encoding would be left to the
snapshots, which the partitions of a topic take at the same time.
"""

PURGE_PERIOD_MS = 3600 * 1000
"""Expired producers are removed whenever the partition's time crosses a multiple of this period."""

TIME_STEP_MS_MAX = PURGE_PERIOD_MS
"""The most that one entry can advance the partition's time, whatever its append time."""


@dataclass(slots=True)  # not frozen, which would be slower to create
class ProducedBatch:
    """One remembered batch. `index` is its log index while it is unapplied, and 0 in the applied state."""

    base_sequence: int
    count: int
    base_offset: int
    append_time_ms: int
    leader_epoch: int
    index: int


class Producer(NamedTuple):
    """The state of one producer. `batches` holds its latest batches in `epoch`, oldest first. `last_active_ms` is the
    partition's time at the newest batch.
    """

    epoch: int
    batches: tuple[ProducedBatch, ...]
    last_active_ms: int

    @property
    def next_sequence(self) -> int:
        """The sequence number at which the producer's next batch must begin."""
        last = self.batches[-1]
        return (last.base_sequence + last.count) % SEQUENCE_MODULUS


class Verdict(Enum):
    """What to do with a batch."""

    APPEND = "append"
    DUPLICATE = "duplicate"
    FENCED = "fenced"
    OUT_OF_ORDER = "out_of_order"
    UNKNOWN_PRODUCER = "unknown_producer"
    FORGOTTEN_DUPLICATE = "forgotten_duplicate"
    OVERLAP = "overlap"


class Judgement(NamedTuple):
    """A verdict, with the earlier batch for DUPLICATE and the expected sequence number for a sequence error."""

    verdict: Verdict
    batch: ProducedBatch | None = None
    expected_sequence: int = 0


_APPEND = Judgement(Verdict.APPEND)


def judge(producer: Producer | None, epoch: int, base_sequence: int, count: int) -> Judgement:
    """Decide what to do with a batch of `count` records, given its producer's state (None if unknown)."""
    if producer is None:
        return Judgement(Verdict.APPEND if base_sequence == 0 else Verdict.UNKNOWN_PRODUCER)
    if epoch < producer.epoch:
        return Judgement(Verdict.FENCED)
    if epoch > producer.epoch:
        return Judgement(Verdict.APPEND if base_sequence == 0 else Verdict.OUT_OF_ORDER)
    for batch in producer.batches:
        if batch.base_sequence == base_sequence:
            return Judgement(Verdict.DUPLICATE if batch.count == count else Verdict.OVERLAP, batch)
    expected = producer.next_sequence
    if base_sequence == expected:
        return _APPEND
    behind = (expected - base_sequence) % SEQUENCE_MODULUS
    if behind >= SEQUENCE_MODULUS // 2:
        return Judgement(Verdict.OUT_OF_ORDER, expected_sequence=expected)
    if behind <= (expected - producer.batches[0].base_sequence) % SEQUENCE_MODULUS:
        return Judgement(Verdict.OVERLAP, expected_sequence=expected)
    return Judgement(Verdict.FORGOTTEN_DUPLICATE, expected_sequence=expected)


def after_batch(producer: Producer | None, epoch: int, batch: ProducedBatch, now_ms: int) -> Producer:
    """Return the producer's state after the accepted `batch`. `now_ms` is the partition's time."""
    if producer is None or epoch != producer.epoch:
        return Producer(epoch, (batch,), now_ms)
    return Producer(epoch, (*producer.batches[1 - BATCHES_REMEMBERED :], batch), now_ms)


class Producers(MutableMapping[int, Producer]):
    """The producers that a partition remembers, by id.

    There may be very many, and most never write again. So each stays in its encoded snapshot form until it writes, and
    a snapshot encodes only those that have written since the previous one.
    """

    def __init__(self, stored: Iterable[bytes] = ()) -> None:
        self._recent: dict[int, Producer] = {}
        self._quiet: dict[int, tuple[int, bytes]] = {}
        """For each producer not in `_recent`: the time of its last write, and its serialized ProducerState."""
        for state in stored:
            producer = internal_pb2.ProducerState.FromString(state)
            self._quiet[producer.producer_id] = producer.last_active_ms, state

    @override
    def __getitem__(self, producer_id: int) -> Producer:
        if producer_id in self._quiet:
            return _decode(self._quiet[producer_id][1])
        return self._recent[producer_id]

    @override
    def __contains__(self, producer_id: object) -> bool:
        return producer_id in self._recent or producer_id in self._quiet

    @override
    def __setitem__(self, producer_id: int, producer: Producer) -> None:
        self._quiet.pop(producer_id, None)
        self._recent.pop(producer_id, None)  # reinsert, to keep the dict ordered by last write
        self._recent[producer_id] = producer
        silent_ms = producer.last_active_ms - next(iter(self._recent.values())).last_active_ms
        if len(self._recent) > RECENT_MAX or silent_ms >= RECENT_MS:
            self._encode_oldest()

    @override
    def __delitem__(self, producer_id: int) -> None:
        del (self._quiet if producer_id in self._quiet else self._recent)[producer_id]

    @override
    def __iter__(self) -> Iterator[int]:
        yield from self._quiet
        yield from self._recent

    @override
    def __len__(self) -> int:
        return len(self._quiet) + len(self._recent)

    def stored(self) -> list[bytes]:
        """Return a ProducerState for each producer, ordered by id."""
        while self._recent:
            self._encode_oldest()
        return [self._quiet[producer_id][1] for producer_id in sorted(self._quiet)]

    def forget_idle(self, now_ms: int) -> int:
        """Forget the producers that have expired by `now_ms`. Returns the highest forgotten id, or 0."""
        active_ms = {producer_id: kept[0] for producer_id, kept in self._quiet.items()}
        active_ms |= {producer_id: producer.last_active_ms for producer_id, producer in self._recent.items()}
        oldest_ms = now_ms - PRODUCER_TTL_MS
        if len(active_ms) > PRODUCERS_MAX:
            crowded_out_ms = sorted(active_ms.values())[-PRODUCERS_MAX]
            oldest_ms = max(oldest_ms, min(crowded_out_ms, now_ms - PRODUCER_TTL_MS_MIN))
        idle = [producer_id for producer_id, last_ms in active_ms.items() if last_ms < oldest_ms]
        for producer_id in idle:
            del self[producer_id]
        return max(idle, default=0)

    def _encode_oldest(self) -> None:
        producer_id = next(iter(self._recent))
        producer = self._recent.pop(producer_id)
        self._quiet[producer_id] = producer.last_active_ms, _encode(producer_id, producer)


def _encode(producer_id: int, producer: Producer) -> bytes:
    state = internal_pb2.ProducerState(
        producer_id=producer_id,
        producer_epoch=producer.epoch,
        last_active_ms=producer.last_active_ms,
        batches=[
            internal_pb2.ProducedBatch(
                base_sequence=batch.base_sequence,
                count=batch.count,
                base_offset=batch.base_offset,
                append_time_ms=batch.append_time_ms,
                leader_epoch=batch.leader_epoch,
            )
            for batch in producer.batches
        ],
    )
    return state.SerializeToString(deterministic=True)


def _decode(stored: bytes) -> Producer:
    state = internal_pb2.ProducerState.FromString(stored)
    batches = tuple(
        ProducedBatch(
            batch.base_sequence, batch.count, batch.base_offset, batch.append_time_ms, batch.leader_epoch, index=0
        )
        for batch in state.batches
    )
    return Producer(state.producer_epoch, batches, state.last_active_ms)
