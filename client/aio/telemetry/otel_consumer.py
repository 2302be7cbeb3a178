"""A consumer that continues its records' traces, and reports metrics.

The handler is whatever the program does between two records, so that is the span: it is the current one from when a
record is handed out until the next one is asked for, or the consumer is closed. Records without a trace context have no
span.

A signal handler may run at any call in here, and raise or close the consumer. Two rules follow:

- A record that was taken reaches the program, or is taken back.
- Closing takes no lock in the caller's thread, because the interrupted code may hold it.
"""

import threading
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from types import TracebackType
from typing import override

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.consumer import Consumer
from quorumlog.aio.consuming.subscription import ConsumerSettings
from quorumlog.aio.telemetry.otel_handler_span import HandlerSpan, senders_of, start_span
from quorumlog.aio.telemetry.otel_instruments import Instruments
from quorumlog.proto import telemetry as names
from quorumlog.records import Record
from quorumlog.util.durations import Timeout

LOCKED_SECONDS = 0.5
"""How long a close waits for its last span to end."""


class TracedConsumer(Consumer):
    """Adds a span and a count to each way of taking records."""

    def __init__(self, cluster: Cluster, settings: ConsumerSettings, instruments: Instruments) -> None:
        super().__init__(cluster, settings)
        self._instruments = instruments
        self._span: HandlerSpan | None = None
        """The span of the records that were handed out last. It may have ended."""
        self._topic = ""
        """The topic of those records."""
        self._uncounted = 0
        """Records of `_topic` not yet counted. Updating an OpenTelemetry counter for each would be too slow."""
        self._uncounted_values: list[bytes | None] = []
        """The last result of `take_values`, until it is counted."""

    @override
    def take_record(self) -> Record | None:
        """See Consumer."""
        if self._span is not None:
            self._span.end()
            self._span = None
        record = super().take_record()
        if record is None:
            self._count()
            return None
        try:
            self._topic = record.topic
            self._uncounted += 1
            if record.headers:
                self._begin_span([record])
            return record
        except BaseException:
            self._take_back()
            raise

    @override
    def take_list(self, max_records: int | None) -> list[Record]:
        """See Consumer."""
        self._finish()
        records = super().take_list(max_records)
        try:
            if records:
                self._topic = records[0].topic
                self._uncounted = len(records)
                self._begin_span(records)
            return records
        except BaseException:
            self._take_back()
            raise

    @override
    def begin_handling(self, records: list[Record]) -> None:
        """See Consumer."""
        self._finish()
        for topic, count in Counter(record.topic for record in records).items():
            self._topic = topic
            self._uncounted = count
            self._count()
        self._begin_span(records)

    @override
    def take_values(self) -> list[bytes | None]:
        """See Consumer. Values have no headers, and so no span."""
        self._finish()
        if (chunk := self._chunk) is not None:
            self._topic = chunk.cursor.tp.topic
        values = super().take_values()
        self._uncounted_values = values  # values cannot be taken back, so no call may follow, not even of `len`
        return values

    @override
    def end_handling(self, error: BaseException | None = None) -> None:
        """See Consumer. Another thread ends the span and counts, because both take locks."""
        span = self._span
        if span is not None:
            span.leave()
        if self._uncounted or self._uncounted_values or (span is not None and span.is_open):
            finishing = threading.Thread(target=self._finish, args=(error,), daemon=True)
            with suppress(RuntimeError):  # the interpreter is ending
                finishing.start()
                finishing.join(LOCKED_SECONDS)

    @override
    async def close(self, *, timeout: Timeout = 10.0) -> None:
        """See Consumer."""
        self.end_handling()
        await super().close(timeout=timeout)

    @override
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end_handling(error)
        await super().__aexit__(kind, error, trace)

    def _finish(self, error: BaseException | None = None) -> None:
        """Count the records that were handed out, and end their span."""
        self._count()
        if (span := self._span) is not None:
            span.end(error)

    def _take_back(self) -> None:
        """Hand out the last records again, because an exception has kept them from the program."""
        self._records = iter(())
        if (chunk := self._chunk) is not None:
            chunk.take_back()

    def _attributes(self) -> dict[str, str]:
        attributes = names.operation("process", self._topic)
        if self._settings.group is not None:
            attributes[names.GROUP] = self._settings.group
        return attributes

    def _count(self) -> None:
        count = self._uncounted + len(self._uncounted_values)
        self._uncounted = 0
        self._uncounted_values = []
        if count:
            self._instruments.counts.consumed.add(count, self._attributes())

    def _begin_span(self, records: Sequence[Record]) -> None:
        if senders := senders_of(records):
            attributes = {**self._attributes(), names.CLIENT: self._cluster.client_id}
            span = start_span(self._instruments.tracer, f"process {self._topic}", attributes, records, senders)
            self._span = span  # first, so that it is left again even if a signal interrupts `enter`
            span.enter()
