"""The fast path of `send`, for records that follow each other within a millisecond."""

from typing import Any

from quorumlog.aio.producing.routes import Route
from quorumlog.aio.producing.send_tracer import SendTracer
from quorumlog.core.producer.batch import RECORD_OVERHEAD_BYTES, Headers, headers_size_bytes
from quorumlog.core.producer.core import OpenBatch, ProducerCore
from quorumlog.core.producer.send_plan import check_record
from quorumlog.futures import SendFuture
from quorumlog.util.clock import wall_seconds
from quorumlog.util.process import PROCESS

BURST_SECONDS = 0.001
_new = object.__new__


class Burst:
    """Adds records to the open batches of one topic, for the rest of the present millisecond.

    They share the timestamp, the deadline and the wake-up that the full path has arranged.
    """

    __slots__ = (
        "_began",
        "_core",
        "_ends",
        "_headers",
        "_now",
        "_open",
        "_process",
        "_route",
        "_tracer",
        "timestamp_ms",
    )

    def __init__(
        self, core: ProducerCore, route: Route, tracer: SendTracer | None, timestamp_ms: int, now: float
    ) -> None:
        self._now = now
        self.timestamp_ms = timestamp_ms
        self._began = timestamp_ms / 1000
        self._ends = self._began + BURST_SECONDS
        self._core = core
        self._route = route
        self._tracer = tracer
        self._process = PROCESS.generation
        self._open: dict[int, OpenBatch] = {}
        self._headers: tuple[Headers, int] = (), 0
        """The latest, with their size."""

    def forget(self, partition: int) -> None:
        """The full path may have given the partition another batch or limit."""
        self._open.pop(partition, None)

    def append(self, value: Any, key: Any, partition: int | None, headers: Headers = ()) -> SendFuture | None:
        """Add a record without a time of its own. Returns None if it needs the full path. Safe in any thread.

        This repeats the work of `PendingBatch.add` and `SendFuture()`, because each call would add a tenth to the cost.
        """
        now = wall_seconds()
        if now >= self._ends or now < self._began or self._process != PROCESS.generation:
            return None
        if self._tracer is not None and self._tracer.context():
            return None
        if type(value) is not bytes or (key is not None and type(key) is not bytes):
            value, key = check_record(value, key)
            if value is None:
                return None
        core, route = self._core, self._route
        size, sticky_bytes = RECORD_OVERHEAD_BYTES + len(value), route.sticky_bytes
        if key is not None:
            size += len(key)
        if headers:
            latest, headers_bytes = self._headers
            if headers is not latest:
                self._headers = _, headers_bytes = headers, headers_size_bytes(headers)
            size += headers_bytes
        if partition is not None:
            if type(partition) is not int:
                return None
        elif key is not None:
            partition = route.partitioner.for_key(key)
        elif (sticky_bytes := sticky_bytes + size) <= core.batch_limit:
            partition = route.partitioner.sticky
        else:
            return None
        if (lock := core.lock)._is_owned():
            return None
        if (found := self._open.get(partition)) is None:
            if (found := core.open_batch(route.topic_id, partition, self._now)) is None:
                return None
            self._open[partition] = found
        sender, batch, size_max = found
        with lock:
            batch_bytes, buffered_bytes, keys = batch.size_bytes + size, core.buffered_bytes + size, batch.keys
            if (
                batch is not sender.open
                or batch_bytes > size_max
                or buffered_bytes > core.settings.buffer_memory
                or (key is None) is not (keys is None)
                or core.closed
            ):
                return None
            future = _new(SendFuture)
            future._batch, future._index = batch, len(batch.values)
            try:
                batch.values.append(value)
                batch.timestamps_ms.append(self.timestamp_ms)
                if keys is not None:
                    keys.append(key)
                if headers:
                    if batch.headers is None:
                        batch.headers = {}
                    batch.headers[future._index] = headers
            except BaseException:  # from a signal handler
                batch._cut(future._index)
                raise
            batch.size_bytes, core.buffered_bytes, route.sticky_bytes = batch_bytes, buffered_bytes, sticky_bytes
        for collector in core.collectors():
            collector.add(batch, future._index)
        return future
