"""Buffers records before their topic has been looked up, for a producer that must not wait for the cluster."""

import random
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import override

from quorumlog.core.producer.batch import Headers, PendingBatch, headers_size_bytes, record_size_bytes
from quorumlog.core.producer.core import ProducerCore, ProducerSettings
from quorumlog.core.producer.partition_sender import too_late
from quorumlog.core.producer.send_plan import Chunk, too_large
from quorumlog.core.producer.timing import Trigger
from quorumlog.errors import DeliveryFailed, QuorumlogError, producer_closed
from quorumlog.futures import BatchCompletion
from quorumlog.util.locks import interrupted

ANY_PARTITION = -1
_BATCH_OVERHEAD_BYTES = 128
"""More than a batch of one record adds to that record's size."""


class HeldBatch(PendingBatch):
    """Records that wait for their topic's lookup. They then move to other batches, and this is done when those are."""

    __slots__ = ("places", "sealed")

    def __init__(self, topic: str, partition: int, now: float, trigger: Trigger | None) -> None:
        super().__init__(topic, partition, now, now)
        self.trigger = trigger
        self.sealed = False
        self.places: list[tuple[PendingBatch, int]] = []
        """The batch and position to which each record has moved."""

    @override
    def pieces(self, start: int, count: int) -> list[tuple[BatchCompletion, int, int]]:
        if not self.places:
            return [(self, start, count)]
        runs: dict[PendingBatch, list[int]] = {}
        for batch, index in self.places[start : start + count]:
            runs.setdefault(batch, []).append(index)
        return [piece for batch, run in runs.items() for piece in batch.pieces(run[0], len(run))]

    def follow_places(self) -> None:
        """Finish once the batches in `places` have. Hold no lock, because this may run callbacks."""
        batches = dict.fromkeys(batch for batch, _ in self.places)
        waiting = set(batches)

        def on_done(batch: PendingBatch) -> None:
            waiting.remove(batch)
            if not waiting:
                self.finish(next((one.error for one in batches if one.error is not None), None))
                self.call_back()

        self.moved = True
        self._let_go()
        for batch in batches:
            batch.on_done(partial(on_done, batch))


class HoldingCore(ProducerCore):
    """Held records share the buffer, the delivery timeout and the failure reports with all others.

    Args:
        last_error: returns why the cluster cannot be reached, if that is known.
    """

    def __init__(
        self, settings: ProducerSettings, rng: random.Random, last_error: Callable[[], QuorumlogError | None]
    ) -> None:
        super().__init__(settings, 0, 0, rng)
        self.held: dict[str, deque[HeldBatch]] = {}
        self.identified = False
        self.lookup_error: QuorumlogError | None = None
        self.cut: Callable[[bytes, int], bytes] | None = None
        """Shortens a value to a number of bytes. With None, a record that is too long for its topic is refused."""
        self._last_error = last_error
        self._look_up: Callable[[str], None] | None = None

    def identify(self, producer_id: int, epoch: int) -> None:
        """Take the id that the cluster has handed out. This must come before `place`."""
        self._producer_id, self._epoch, self.identified = producer_id, epoch, True

    def fitted(
        self, topic: str, value: bytes | None, key: bytes | None, headers: Headers, *, looked_up: bool
    ) -> bytes | None:
        """Return the value, after `cut` if the record is too long for its topic or for the buffer."""
        if self.cut is None or value is None:
            return value
        if not looked_up and self.buffered_bytes + len(value) <= self.settings.buffer_memory // 2:
            return value  # the topic's limit may be above the default
        limit_bytes = self._size_limits.get(topic, self.settings.record_size_max)
        value_bytes_max = limit_bytes - _BATCH_OVERHEAD_BYTES - record_size_bytes(None, key, headers)
        return self.cut(value, min(value_bytes_max, self.settings.buffer_memory))

    def hold(
        self,
        topic: str,
        chunk: Chunk,
        first_headers: Headers,
        timing: tuple[Trigger | None, int],
        now: float,
        look_up: Callable[[str], None],
    ) -> tuple[HeldBatch, int, int] | None:
        """Like `extend`, for a topic that `look_up` must find first."""
        size, count = chunk.size_bytes + headers_size_bytes(first_headers), len(chunk.values)
        trigger, stamp = timing
        if self.lock._is_owned():
            raise interrupted()
        with self.lock:
            if self.closed:
                raise producer_closed()
            if self.buffered_bytes + size > self.settings.buffer_memory and self.buffered_bytes:
                return None
            batch = last = self.held[topic][-1] if topic in self.held else None
            if (
                batch is None
                or batch.sealed
                or (batch.partition, batch.trigger) != (chunk.partition, trigger)
                or batch.size_bytes + size > self.settings.batch_size
                or now - batch.created > self._batch_age_max
            ):
                batch = HeldBatch(topic, chunk.partition, now, trigger)
            batch.loop, batch.deadline, self._look_up = self.loop, now + self.settings.delivery_timeout, look_up
            index = batch.extend(chunk.values, chunk.keys, [stamp] * count, size, first_headers)
            if count > 1:
                batch.bulk_counts[index] = count
            if last is None:
                self.held[topic] = deque([batch])
            elif batch is not last:
                self.held[topic].append(batch)
            self.buffered_bytes += size
            return batch, index, count

    def request_lookups(self) -> None:
        """Call the latest `look_up` for each topic with held records."""
        with self.lock:
            topics, look_up = list(self.held), self._look_up
            if not topics:
                self._look_up = None  # it would keep a dropped producer alive
        for topic in topics:
            assert look_up is not None
            look_up(topic)

    def seal(self, topic: str) -> list[HeldBatch]:
        """Return a topic's held batches, which take no more records."""
        with self.lock:
            batches = list(self.held.get(topic, ()))
            if batches:
                batches[-1].sealed = True
            return batches

    def place(self, held: HeldBatch, topic_id: bytes, partition_of: Callable[[bytes | None, Headers], int]) -> None:
        """Move a topic's oldest held batch to its partitions. `partition_of` may refuse a record."""
        topic, refused = held.topic, dict[str, tuple[PendingBatch, QuorumlogError]]()
        with self._settling():
            for at, whole in enumerate(held.values):
                key, headers = held.keys[at] if held.keys else None, (held.headers or {}).get(at, ())
                value = self.fitted(topic, whole, key, headers, looked_up=True)
                self.buffered_bytes -= len(whole or b"") - len(value or b"")
                size = record_size_bytes(value, key, headers)
                try:
                    if size > self.record_size_max(topic):
                        raise too_large(topic, size, self.record_size_max(topic))
                    batch = self._batch_for(held, topic_id, partition_of(key, headers), size)
                except QuorumlogError as error:
                    batch, _ = refused.setdefault(error.message, (held._empty(), error))
                index = batch.add(value, key, headers, held.timestamps_ms[at], size)
                held.places.append((batch, index))
                if at in held.logged:
                    batch.logged.add(index)
            self._remove(held)
            for batch, cause in refused.values():
                self._fail(batch, cause)
        held.follow_places()

    def _batch_for(self, held: HeldBatch, topic_id: bytes, partition: int, size_bytes: int) -> PendingBatch:
        sender = self._senders.get((topic_id, partition))
        if sender is None or sender.fenced is not None:
            sender = self._sender(held.topic, topic_id, partition)
        batch = self._batch(sender, size_bytes, held.created, held.trigger)
        batch.deadline = held.deadline
        if batch is not sender.open:
            self._begin(sender, batch)
        return batch

    def refuse(self, batches: Iterable[HeldBatch], error: QuorumlogError) -> None:
        """Fail held batches, unless they have failed already."""
        with self._settling():
            for batch in list(batches):
                if not batch.done:
                    self._remove(batch)
                    self._fail(batch, error)

    def _remove(self, batch: HeldBatch) -> None:
        self.held[batch.topic].remove(batch)
        if not self.held[batch.topic]:
            del self.held[batch.topic]

    def _fail(self, batch: PendingBatch, error: QuorumlogError) -> None:
        batch.fail(error)
        assert isinstance(batch.error, DeliveryFailed)
        self.buffered_bytes -= batch.size_bytes
        self._keep(*batch.error.batches)
        self._settled.append(batch)

    @override
    def expire(self, now: float) -> bool:
        cause = self.trouble() if self.held else None
        with self.lock:
            for batches in list(self.held.values()):
                while batches and (batch := batches[0]).deadline <= now:
                    self._remove(batch)
                    self._fail(batch, too_late("its topic was not looked up", cause))
        return super().expire(now)

    @override
    def next_wakeup(self, now: float) -> float | None:
        at = super().next_wakeup(now)
        with self.lock:
            times = [batches[0].deadline for batches in self.held.values()]
        return min(times if at is None else [at, *times], default=None)

    @override
    def abandon(self, error: QuorumlogError) -> None:
        self.refuse(self._held_batches(), error)
        super().abandon(error)

    @property
    @override
    def unsettled(self) -> bool:
        return bool(self.held) or super().unsettled

    @override
    def trouble(self) -> QuorumlogError | None:
        return super().trouble() or self.lookup_error or self._last_error()

    @override
    def unsettled_batches(self) -> list[PendingBatch]:
        return [*self._held_batches(), *super().unsettled_batches()]

    def _held_batches(self) -> list[HeldBatch]:
        with self.lock:
            return list(chain.from_iterable(self.held.values()))
