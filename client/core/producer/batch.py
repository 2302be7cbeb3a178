"""A pending batch: its records, and the results of its attempts so far."""

import math
from collections.abc import Sequence
from typing import override

from quorumlog.core.handles import Handle
from quorumlog.core.producer.timing import Trigger
from quorumlog.errors import DeliveryFailed, FailedBatch, Outcome, QuorumlogError
from quorumlog.futures import BatchCompletion
from quorumlog.records import DelayedMetadata, RecordMetadata

Headers = tuple[tuple[str, bytes | None], ...]

# The bytes counted for a record in addition to its key and value, both in the buffer and on the wire. They cover field
# tags, lengths and the timestamp.
RECORD_OVERHEAD_BYTES = 16


class PendingBatch(BatchCompletion):
    """Records of one partition that are sent as one batch.

    - `size_bytes` estimates the records' uncompressed size on the wire.
    - `deadline` is when the producer gives up on the records, in monotonic seconds.
    - `order` numbers a partition's batches in the order in which they were first sent; it is -1 for an unsent batch.
      Unlike `base_sequence`, the numbering never wraps or restarts.
    - `sent_at` is the time of the first attempt that may have appended the batch, in monotonic seconds.
    - `maybe_appended` is set when an attempt ends with an unknown outcome, so that the batch may be in the log.
    - `payload` caches the encoded records for all attempts, and `compression` says how they are compressed.
    - `whole` is the batch from which this one was split, if any.
    """

    __slots__ = (
        "attempts",
        "base_sequence",
        "compression",
        "created",
        "deadline",
        "epoch",
        "headers",
        "keys",
        "maybe_appended",
        "order",
        "payload",
        "sent_at",
        "size_bytes",
        "trigger",
        "values",
        "whole",
    )

    def __init__(self, topic: str, partition: int, created: float, deadline: float) -> None:
        super().__init__(topic, partition)
        self.created = created
        self.deadline = deadline
        self.values: list[bytes | None] = []
        self.keys: list[bytes | None] | None = None
        self.headers: dict[int, Headers] | None = None
        self.size_bytes = 0
        self.order = -1
        self.base_sequence = 0
        self.epoch = 0
        self.attempts = 0
        self.sent_at = math.inf
        self.maybe_appended = False
        self.payload: bytes | None = None
        self.compression = 0
        self.whole: PendingBatch | None = None
        self.trigger: Trigger | None = None

    @property
    def count(self) -> int:
        """Number of records."""
        return len(self.values)

    def add(self, value: bytes | None, key: bytes | None, headers: Headers, timestamp_ms: int, size_bytes: int) -> int:
        """Append one record and return its position. If a signal handler raises meanwhile, the append is undone."""
        values = self.values
        index = len(values)
        try:
            values.append(value)
            self.timestamps_ms.append(timestamp_ms)
            if self.keys is not None:
                self.keys.append(key)
            elif key is not None:
                self.keys = [*[None] * index, key]
            if headers:
                if self.headers is None:
                    self.headers = {}
                self.headers[index] = headers
        except BaseException:
            self._cut(index)
            raise
        self.size_bytes += size_bytes
        return index

    def extend(
        self,
        values: Sequence[bytes | None],
        keys: Sequence[bytes | None] | None,
        timestamps_ms: list[int],
        size_bytes: int,
        first_headers: Headers = (),
    ) -> int:
        """Like `add`, but for many records. Returns the position of the first. Only that record can have headers."""
        index = len(self.values)
        try:
            self.values.extend(values)
            self.timestamps_ms.extend(timestamps_ms)
            if keys is not None:
                if self.keys is None:
                    self.keys = [None] * index
                self.keys.extend(keys)
            elif self.keys is not None:
                self.keys.extend([None] * len(values))
            if first_headers:
                if self.headers is None:
                    self.headers = {}
                self.headers[index] = first_headers
        except BaseException:
            self._cut(index)
            raise
        self.size_bytes += size_bytes
        return index

    def _cut(self, index: int) -> None:
        """Remove the records from `index` on."""
        del self.values[index:]
        del self.timestamps_ms[index:]
        if self.keys is not None:
            del self.keys[index:]
        if self.headers is not None:
            self.headers.pop(index, None)

    def _empty(self) -> PendingBatch:
        return PendingBatch(self.topic, self.partition, self.created, self.deadline)

    def split(self) -> tuple[PendingBatch, PendingBatch]:
        """Move the records into two new, unsent batches. This one is done when both are."""
        middle = self.count // 2
        assert middle, "one record cannot be split"
        first, second = self._empty(), self._empty()
        for half, start, stop in ((first, 0, middle), (second, middle, self.count)):
            half.whole = self
            half.values = self.values[start:stop]
            half.timestamps_ms = self.timestamps_ms[start:stop]
            half.keys = None if self.keys is None else self.keys[start:stop]
            if self.headers is not None:
                half.headers = {i - start: pairs for i, pairs in self.headers.items() if start <= i < stop}
        first.size_bytes = min(self.size_bytes, _size_bytes(first))
        second.size_bytes = self.size_bytes - first.size_bytes
        self.halves, self.moved = (first, second), True
        self._let_go()
        return first, second

    @override
    def finish(self, error: QuorumlogError | None = None) -> None:
        """Mark this batch as done. Once both halves of a split batch are done, mark the original as done too."""
        super().finish(error)
        whole = self.whole
        if whole is not None:
            assert whole.halves is not None
            first, second = whole.halves
            if first.done and second.done:
                whole.finish(first.error or second.error)

    @override
    def call_back(self) -> None:
        """Wake this batch's waiters. Once both halves of a split batch are done, wake the original's waiters too."""
        super().call_back()
        if self.whole is not None and self.whole.done:
            self.whole.call_back()

    def complete(self, base_offset: int, append_time_ms: int) -> None:
        """Mark the batch as appended at `base_offset` (-1 if the leader no longer knows the offset).

        A nonzero `append_time_ms` from the leader replaces the records' timestamps.
        """
        self.base_offset = base_offset
        if append_time_ms:
            self.timestamps_ms = [append_time_ms] * self.count
        self._let_go()
        self.finish()

    def fail(self, cause: QuorumlogError) -> None:
        """Mark the batch as failed because of `cause`."""
        outcome = Outcome.UNKNOWN if self.maybe_appended else Outcome.NOT_APPENDED
        failed = FailedBatch(
            self.topic, self.partition, self.count, outcome, cause, tuple(self.values), tuple(self.keys or ())
        )
        error = DeliveryFailed([failed])
        error.__cause__ = cause
        self._let_go()
        self.finish(error)

    def _let_go(self) -> None:
        # Futures may keep this batch alive for long, so free the records.
        self.values = []
        self.keys = None
        self.headers = None
        self.payload = None


class DelayedBatch(PendingBatch):
    """Records that the leader stores as timers and appends later. `timestamps_ms` holds their delays or due times."""

    __slots__ = ("_first_timer_id", "_topic_id")

    def __init__(self, like: PendingBatch, topic_id: bytes, trigger: Trigger | None) -> None:
        super().__init__(like.topic, like.partition, like.created, like.deadline)
        self.trigger = trigger
        self._topic_id = topic_id
        self._first_timer_id = -1

    @override
    def _empty(self) -> PendingBatch:
        return DelayedBatch(self, self._topic_id, self.trigger)

    @override
    def complete(self, base_offset: int, append_time_ms: int) -> None:
        """Mark the batch as stored. The leader gives the first timer id in place of an offset."""
        self._first_timer_id = base_offset
        super().complete(-1, 0)

    @override
    def metadata(self, index: int) -> RecordMetadata:
        """Return the result for the record at `index`, with its handle."""
        metadata = DelayedMetadata(self.topic, self.partition, -1, -1.0)
        if self._first_timer_id >= 0:
            metadata._handle = str(Handle(self.topic, self._topic_id, self.partition, self._first_timer_id + index))
        return metadata


def _size_bytes(batch: PendingBatch) -> int:
    """Estimate a batch's uncompressed wire size, in the same way as when its records were added."""
    size = RECORD_OVERHEAD_BYTES * batch.count
    size += sum(len(value or b"") for value in batch.values)
    size += sum(len(key or b"") for key in batch.keys or ())
    return size + sum(headers_size_bytes(pairs) for pairs in (batch.headers or {}).values())


def record_size_bytes(value: bytes | None, key: bytes | None, headers: Headers = ()) -> int:
    """Estimate the wire size of one record."""
    return RECORD_OVERHEAD_BYTES + len(value or b"") + len(key or b"") + headers_size_bytes(headers)


def headers_size_bytes(headers: Headers) -> int:
    """Estimate the wire size of one record's headers."""
    size = 0
    for name, content in headers:  # a plain loop is faster than `sum` over a generator
        size += len(name) + len(content or b"") + 8
    return size
