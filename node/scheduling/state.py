"""The replicated timers of one partition.

A timer is a record that is stored in the log without an offset, and appended as an ordinary record when it is due.
A half message is a timer that is not due until it is committed. A schedule is a timer that gets a new due time
whenever it fires, and is never due while it is paused. The state holds no records, only where they are.
"""

from copy import copy
from typing import Final

from quorumlog.node.scheduling.delayed_jobs import DelayedJobs
from quorumlog.node.scheduling.table import DUE, ENTRY, NEVER, TimerTable
from quorumlog.node.storage.log.entry import EntryHeader
from quorumlog.node.util.state_machine import UnknownCommand
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.raft.types import EntryKind

CANCELLED_REMEMBERED: Final = 4096
"""How many cancelled timers are remembered, so that a repeated cancel gets the same answer."""

COMMITTED: Final = 0
"""The due time of a committed half message, and of no other timer."""


class PartitionTimers:
    """A partition's timers; see `TimersSnapshot` for the fields.

    Protobuf submessages are copied, because a reference would keep their parent message in memory.
    """

    def __init__(self, stored: internal_pb2.TimersSnapshot | None = None) -> None:
        stored = stored or internal_pb2.TimersSnapshot()
        self.next_id = stored.next_id
        self.table = TimerTable(stored.blocks)
        self.halves = {timer_id: copy(half) for timer_id, half in sorted(stored.halves.items())}
        self.schedules = {timer_id: copy(schedule) for timer_id, schedule in stored.schedules.items()}
        self.schedule_ids = {schedule.name: timer_id for timer_id, schedule in self.schedules.items()}
        self.firing = copy(stored.firing) if stored.HasField("firing") else None
        self.jobs = DelayedJobs(stored.jobs)
        self._cancelled = dict.fromkeys(stored.cancelled)
        self._forgotten_id = stored.forgotten_id

    @property
    def delayed(self) -> int:
        """The number of messages that wait for their time."""
        return len(self.table) - len(self.halves) - len(self.schedules)

    def oldest_delayed(self, limit: int) -> list[int]:
        """The ids of the delayed messages that come first in the log."""
        committed = (timer.timer_id for timer in self.table.lowest(DUE, COMMITTED, len(self.table)))
        others = {*self.halves, *self.schedules, *committed}
        return [timer.timer_id for timer in self.table.lowest(ENTRY, NEVER, limit, others)]

    def clamp(self, index: int) -> int:
        """The highest log index, up to `index`, that can be trimmed without losing the record of a timer."""
        return min(index, self.table.minimum(ENTRY) - 1)

    def apply(self, header: EntryHeader, command: internal_pb2.TimerCommand) -> int | None:
        """Apply a command. Returns the first id of stored timers, a count, or a Resolution. Raises UnknownCommand."""
        match command.WhichOneof("command"):
            case "store":
                self._store(header, command.store)
                return command.store.ids[0]
            case "fire":
                self.firing = command.fire
                return None
            case "cancel":
                return self._cancel(command.cancel)
            case "cancel_many":
                before = len(self.table)
                for one in command.cancel_many.ids:
                    self._cancel(one)
                return before - len(self.table)
            case "commit":
                return self._commit(command.commit)
            case "discard":
                self._remove(command.discard)
                self._forgotten_id = max(self._forgotten_id, command.discard)
                return None
            case "delete_schedule":
                if (timer_id := self.schedule_ids.get(command.delete_schedule)) is None:
                    return pb.ResolveResponse.NOT_FOUND
                self._remove(timer_id)
                return pb.ResolveResponse.CANCELLED
            case "pause_schedule":
                return self._pause_or_resume(command.pause_schedule, NEVER)
            case "resume_schedule":
                return self._pause_or_resume(command.resume_schedule.name, command.resume_schedule.due_ms)
            case "note_run":
                if (timer_id := self.schedule_ids.get(command.note_run.name)) is None:
                    return pb.ResolveResponse.NOT_FOUND
                self.schedules[timer_id].last_run_ms = command.note_run.run_ms
                return pb.ResolveResponse.CHANGED
            case "skip_runs":
                self._skip(command.skip_runs)
                return None
            case _:
                raise UnknownCommand("a timer command is empty; a later version may have written it")

    def finish_firing(self, header: EntryHeader) -> None:
        """Handle the log entry after a `fire`. The timers have fired only if this is their batch.

        A new leader begins with a no-op, so a `fire` whose batch was lost has no effect.
        """
        fire, self.firing = self.firing, None
        if fire is None or header.kind is not EntryKind.RECORDS or header.batch_crc != fire.batch_crc:
            return
        for offset, timer_id in enumerate(fire.ids, header.base_offset):
            if timer_id in fire.next_due_ms:
                self._set_due(timer_id, fire.next_due_ms[timer_id])
                if (schedule := self.schedules.get(timer_id)) is not None:
                    schedule.last_run_ms = fire.run_ms
                    if schedule.skip_if_pending:
                        schedule.last_offset = offset
            else:
                self._remove(timer_id)
                if timer_id <= self.jobs.last_id:
                    self.jobs.fired[timer_id] = offset

    def apply_screening(self, update: internal_pb2.QueueUpdate) -> None:
        """Apply what a queue with `remember` has decided about delayed jobs."""
        for timer_id in update.delayed_jobs.cancelled:
            self._cancel(timer_id)
        self.jobs.on_screened(update.delayed_jobs.screened_id, update.scanned)

    def restore_history(self, saved: internal_pb2.TimersSnapshot) -> None:
        """Restore from a backup the outcomes of the timers that are no longer pending."""
        self.next_id = max(self.next_id, saved.next_id)
        self._cancelled = dict.fromkeys(saved.cancelled)
        self._forgotten_id = saved.forgotten_id

    def _store(self, header: EntryHeader, store: internal_pb2.StoreTimers) -> None:
        sizes = [len(record) for record in store.records]
        overhead = (header.payload_length - sum(sizes)) // len(sizes)
        for timer_id, due_ms, size in zip(store.ids, store.due_ms, sizes, strict=True):
            if not store.only_pending or self.table.get(timer_id) is not None:
                self.table.put(timer_id, due_ms, header.index, size + overhead)
        if store.job_keys:
            self.jobs.on_stored(header, store)
        self.next_id = max(self.next_id, max(store.ids) + 1)
        self.halves.update((timer_id, copy(half)) for timer_id, half in sorted(store.halves.items()))
        for timer_id in store.schedules:
            schedule = copy(store.schedules[timer_id])
            old = self.table.get(self.schedule_ids.get(schedule.name, 0))
            if old is not None and old.timer_id != timer_id:
                before = self.schedules[old.timer_id]
                schedule.last_run_ms = before.last_run_ms
                schedule.skipped = before.skipped
                if schedule.skip_if_pending and before.HasField("last_offset"):
                    schedule.last_offset = before.last_offset
                if old.due_ms == NEVER or (before.cron, before.zone) == (schedule.cron, schedule.zone):
                    self._set_due(timer_id, old.due_ms)  # putting it again neither skips nor repeats a run
                self._remove(old.timer_id)
            self.schedules[timer_id] = schedule
            self.schedule_ids[schedule.name] = timer_id

    def _skip(self, skip: internal_pb2.SkipRuns) -> None:
        for timer_id in skip.next_due_ms.keys() & self.schedules.keys():
            self._set_due(timer_id, skip.next_due_ms[timer_id])
            self.schedules[timer_id].skipped += 1

    def _pause_or_resume(self, name: str, due_ms: int) -> int:
        if (timer := self.table.get(self.schedule_ids.get(name, 0))) is None:
            return pb.ResolveResponse.NOT_FOUND
        if NEVER in (due_ms, timer.due_ms):  # resuming a schedule that is not paused must not skip a run
            self._set_due(timer.timer_id, due_ms)
        return pb.ResolveResponse.CHANGED

    def _cancel(self, timer_id: int) -> int:
        timer = self.table.get(timer_id)
        if timer is None:
            return self._outcome(timer_id)
        if timer.due_ms == COMMITTED:
            return pb.ResolveResponse.SENT
        self._remove(timer_id)
        self._cancelled[timer_id] = None
        if len(self._cancelled) > CANCELLED_REMEMBERED:
            oldest = next(iter(self._cancelled))
            del self._cancelled[oldest]
            self._forgotten_id = max(self._forgotten_id, oldest)
        return pb.ResolveResponse.CANCELLED

    def _commit(self, timer_id: int) -> int:
        if self.halves.pop(timer_id, None) is not None:
            self._set_due(timer_id, COMMITTED)
        if (timer := self.table.get(timer_id)) is None:
            return self._outcome(timer_id)
        return pb.ResolveResponse.SENT if timer.due_ms == COMMITTED else pb.ResolveResponse.NOT_FOUND

    def is_cancelled(self, timer_id: int) -> bool:
        """False also for one that was cancelled too long ago to tell."""
        return timer_id in self._cancelled

    def _outcome(self, timer_id: int) -> int:
        if not 0 < timer_id < self.next_id:
            return pb.ResolveResponse.NOT_FOUND
        if self.is_cancelled(timer_id):
            return pb.ResolveResponse.CANCELLED
        return pb.ResolveResponse.SENT if timer_id > self._forgotten_id else pb.ResolveResponse.FORGOTTEN

    def _set_due(self, timer_id: int, due_ms: int) -> None:
        if (timer := self.table.get(timer_id)) is not None:
            self.table.put(*timer._replace(due_ms=due_ms))

    def _remove(self, timer_id: int) -> None:
        self.table.remove(timer_id)
        self.halves.pop(timer_id, None)
        if (schedule := self.schedules.pop(timer_id, None)) is not None:
            del self.schedule_ids[schedule.name]

    def stored(self) -> internal_pb2.TimersSnapshot | None:
        """The state for a snapshot; None if the partition never had a timer."""
        if not self.next_id:
            return None
        return internal_pb2.TimersSnapshot(
            next_id=self.next_id,
            blocks=self.table.stored(),
            halves=self.halves,
            schedules=self.schedules,
            firing=self.firing,
            cancelled=list(self._cancelled),
            forgotten_id=self._forgotten_id,
            jobs=self.jobs.stored(),
        )
