"""Delivers many messages in one step, which costs far less than one at a time and has the same result.

A run is only as long as nothing can happen in it that needs a decision: no worker runs out of credit or memory before
its last message, and no message expires. Whatever ends a run is left to the dispatcher.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from heapq import heappop
from typing import Final, NamedTuple

from quorumlog.node.queues.backlog import Backlogs, PriorityBacklog
from quorumlog.node.queues.log import NO_RECORD, RUN_BYTES, NotLoaded, QueueLog, next_reach
from quorumlog.node.queues.replicated.message import NO_TTL, UNRANKED, QueueMessage
from quorumlog.node.queues.table import MessageTable
from quorumlog.node.queues.workers import Worker, Workers
from quorumlog.proto import client_pb2 as pb

RUN_MIN: Final = 4
"""A shorter run costs more than it saves."""
PAUSE: Final = 16
"""After a run that was too short, so many messages go one at a time."""

Chosen = defaultdict[Worker, tuple[list[QueueMessage], list[pb.Record]]]


class Room(NamedTuple):
    """What the dispatcher's limits leave for a run."""

    deliveries: int
    opened: int
    """How many messages may leave their backlog."""
    window: int
    """The same for workers that need a window."""
    now_ms: int
    expired_ms: float
    """Messages that were appended until then have outlived the queue's time to live."""


class _Run(NamedTuple):
    messages: list[QueueMessage]
    records: list[pb.Record]
    sizes: list[int]


class Runs:
    """Takes runs from one queue, and deals them to its waiting workers."""

    def __init__(self, table: MessageTable, backlogs: Backlogs, workers: Workers, log: QueueLog) -> None:
        self.pause = 0
        """The dispatcher counts this down before it asks for the next run."""
        self._table = table
        self._backlogs = backlogs
        self._workers = workers
        self._log = log
        self._reach = next_reach(0)

    def add(self, chosen: Chosen, last: Worker, backlog: PriorityBacklog, room: Room, *, resigned: bool) -> int:
        """Choose the messages that follow one that `last` has got, and return their number. Raises NotLoaded."""
        returned = self._table.first_returned(backlog) is not None
        count = min(room.deliveries, len(backlog.returned) if returned else min(backlog.count, room.opened))
        if self._backlogs.in_runs:  # a share group's workers get a run each in turn
            line = [last] if last.wants_more and not returned else []
        else:
            count = min(count, self._reach)
            line = self._workers.next_in_line(count) if count >= RUN_MIN else []
        run = _Run([], [], [])
        taken = self._backlogs.taken
        if line and all(worker.has_memory_for_run for worker in line):
            if resigned or any(worker.needs_window for worker in line):
                count = min(count, room.window)
            count = min(count, len(line) * min(worker.credit for worker in line))
            bytes_max = min(RUN_BYTES, *(worker.unwritten_bytes_max - worker.unwritten_bytes for worker in line))
            take = self._take_returned if returned else self._take_new
            take(run, backlog, count, bytes_max, room)
            self._deal(run, line, chosen)
        self._reach = next_reach(max(len(run.messages), self._backlogs.taken - taken))
        if len(run.messages) < max(RUN_MIN, len(line)) and not self._backlogs.in_runs:
            self.pause = PAUSE
        return len(run.messages)

    def _take_new(self, run: _Run, backlog: PriorityBacklog, count: int, left_bytes: int, room: Room) -> None:
        table = self._table
        taken = []
        passed = []
        keys = set[int]()
        (messages, records, sizes), expired_ms = run, room.expired_ms
        for message, record in self._backlogs.upcoming(backlog, count, left_bytes):
            if key_hash := message.key_hash:
                if key_hash in keys or table.must_pass(message):
                    passed.append(message)
                    taken.append(message)
                    continue
                keys.add(key_hash)
            left_bytes -= (size := record.ByteSize())
            if left_bytes <= 0 or message.appended_ms <= expired_ms:
                break
            if message.ttl_ms != NO_TTL and message.appended_ms + message.ttl_ms <= room.now_ms:
                break
            messages.append(message)
            records.append(record)
            sizes.append(size)
            taken.append(message)
        self._backlogs.take_all(backlog, taken)
        table.open_leased(messages)
        table.block_or_coalesce(passed)

    def _take_returned(self, run: _Run, backlog: PriorityBacklog, count: int, left_bytes: int, room: Room) -> None:
        messages, records, sizes = run
        with suppress(NotLoaded):  # the dispatcher meets it again
            while len(messages) < count and (message := self._table.first_returned(backlog)) is not None:
                if messages and message is messages[-1]:  # it has returned twice, and is still READY
                    heappop(backlog.returned)
                    continue
                may_expire = message.ttl_ms != NO_TTL or message.appended_ms <= room.expired_ms
                if may_expire or message.suspect or message.requeue_rank != UNRANKED:
                    break
                record, _ = self._log.read(message.offset)
                left_bytes -= (size := record.ByteSize())
                if left_bytes <= 0 or record is NO_RECORD:
                    break
                heappop(backlog.returned)
                messages.append(message)
                records.append(record)
                sizes.append(size)
        self._table.lease_ready(messages)

    def _deal(self, run: _Run, line: list[Worker], chosen: Chosen) -> None:
        """One message for each worker in turn."""
        count = len(run.messages)
        step = len(line)
        for place, worker in enumerate(line[:count]):
            messages, records = chosen[worker]
            messages += run.messages[place::step]
            records += run.records[place::step]
        for position in range(max(0, count - step), count):  # in the order of their last messages
            sizes = run.sizes[position % step :: step]
            self._workers.on_chosen(line[position % step], run.messages[position], sum(sizes), len(sizes))
