"""Moves dying messages to their dead-letter route. Each is settled only after the route has stored it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from quorumlog.node.clock import Clock
from quorumlog.node.queues.log import NO_RECORD, QueueLog
from quorumlog.node.queues.message import Message, Status
from quorumlog.node.queues.table import MessageTable
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import queue_headers as names

IN_FLIGHT_BYTES_MAX: Final = 1 << 20
RECORD_OVERHEAD_BYTES: Final = 1024
RETRY_SECONDS: Final = 1.0

Route = Callable[[pb.Record, Message, Callable[[pb.Error | None], None]], None]
"""Stores a dead letter, then calls back once. After an error it is asked again. It must not change the record."""


def dead_letter(queue: pb.Queue, partition: int, record: pb.Record, message: Message) -> pb.Record:
    """A copy of the record with its origin and reason, and without a time to live."""
    letter = pb.Record()
    letter.CopyFrom(record)
    del letter.headers[:]
    letter.headers.extend(h for h in record.headers if h.name != names.TTL and not h.name.startswith(names.DEAD_PREFIX))
    for name, value in (
        (names.DEAD_QUEUE, queue.name),
        (names.DEAD_QUEUE_ID, queue.queue_id),
        (names.DEAD_PARTITION, partition),
        (names.DEAD_OFFSET, record.offset),
        (names.DEAD_EPOCH, record.leader_epoch),
        (names.DEAD_ATTEMPTS, message.failures),
        (names.DEAD_REASON, message.reason),
        (names.DEAD_ERROR, message.error),
    ):
        letter.headers.add(name=name, value=str(value).encode())
    return letter


class DeadLetterMover:
    """Empties the `dying` list of one table."""

    def __init__(self, table: MessageTable, log: QueueLog, clock: Clock, wake: Callable[[float], None]) -> None:
        self.route: Route | None = None
        self.problem = ""
        self._table = table
        self._log = log
        self._clock = clock
        self._wake = wake
        self._in_flight_bytes = 0
        self._retry_at = float("-inf")

    def run(self) -> None:
        """Send what there is room for. Raises NotLoaded."""
        dying = self._table.dying
        while dying and self._in_flight_bytes < IN_FLIGHT_BYTES_MAX:
            if (pause := self._retry_at - self._clock.now()) > 0:
                self._wake(pause)
                break
            if dying[0].status is not Status.DYING or self.route is None:
                self._on_stored(dying.popleft(), 0, None)
                continue
            record, _ = self._log.read(dying[0].offset)
            if record is NO_RECORD:  # compacted away while it was being reopened
                self._on_stored(dying.popleft(), 0, None)
                continue
            message, size_bytes = dying.popleft(), record.ByteSize() + RECORD_OVERHEAD_BYTES
            self._in_flight_bytes += size_bytes
            self.route(record, message, partial(self._on_stored, message, size_bytes))

    def _on_stored(self, message: Message, size_bytes: int, error: pb.Error | None) -> None:
        self._in_flight_bytes -= size_bytes
        self.problem = "" if error is None else f"dead letters cannot be stored: {error.message}; {error.hint}"
        if error is not None:
            self._retry_at = self._clock.now() + RETRY_SECONDS
            self._table.dying.append(message)
        elif message.status is Status.DYING:
            self._table.settle(message)
        self._wake(0)
