"""A group member's partitions: assignment, revocation and callbacks."""

import asyncio
import contextlib
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, override

from quorumlog.aio.background import Background
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.consuming.committing import CommittingSession
from quorumlog.core.consumer.cursor import Cursor
from quorumlog.core.consumer.fetcher import FetchCore
from quorumlog.core.consumer.group_member import Assigned, Event, Lost, Member, Revoked, RollCalled
from quorumlog.core.sends import SENDS_POLL_SECONDS, collecting
from quorumlog.errors import (
    Fatal,
    QuorumlogError,
    unexpected,
)
from quorumlog.records import Offset, TopicPartition
from quorumlog.util.clock import monotonic

COMMIT_SECONDS = 1.0
# Long enough for an election. If a member exits without leaving, its partitions stay unread for a session timeout.
LEAVE_SECONDS = 5.0
# How long a commit or close waits for partitions to come back after this process was stalled.
REJOIN_SECONDS = 5.0
# How long a revoked partition waits for the lookup of its start. Long enough for an election.
START_SECONDS = 5.0
# A roll call that takes longer than this is explained in the log.
SLOW_ROLL_CALL_SECONDS = 3.0

_log = logging.getLogger("quorumlog")

Callback = Callable[[set[TopicPartition]], Awaitable[None]]


@dataclass(slots=True)
class _Call:
    """One call of a user's callback. `membership` is cleared when it returns."""

    membership: Membership | None


_call: ContextVar[_Call | None] = ContextVar("call", default=None)
"""The current callback call. Tasks and threads that the callback starts inherit it, and may outlive the call."""


@dataclass(frozen=True, slots=True)
class _Drained:
    """An event from a task of `_drain`: processing of a revoked partition has ended or timed out."""

    tp: TopicPartition
    number: int


class _Closing:
    """The consumer is being closed: the last event."""


class Membership(CommittingSession):
    """Runs a consumer group member on the event loop.

    Args:
        cluster: sends the requests.
        member: the member's core.
        fetch: where its partitions are fetched.
        auto_commit: commit what is done in the background and before every release; otherwise only what `commit` is
            told. Positions that were looked up are committed in either case.
        release_timeout: seconds that the program may go on processing a revoked partition, or keep its partitions
            after a failed `run`; None: no limit.
        on_assign: called after partitions are assigned.
        on_revoke: called before they are released, also by `close`.
        on_lost: called after they were lost.
        on_change: called when there may be something new for the user: partitions, or an error.
    """

    def __init__(
        self,
        cluster: Cluster,
        member: Member,
        fetch: FetchCore,
        *,
        auto_commit: bool,
        release_timeout: float | None,
        on_assign: Callback | None,
        on_revoke: Callback | None,
        on_lost: Callback | None,
        on_change: Callable[[], None],
    ) -> None:
        super().__init__(cluster, member, fetch, on_change, auto_commit=auto_commit)
        self._release_timeout = release_timeout
        self._on_assign = on_assign
        self._on_revoke = on_revoke
        self._on_lost = on_lost
        self._events: asyncio.Queue[Event | _Drained | _Closing] = asyncio.Queue(maxsize=1024)
        """What `_work` has yet to handle, in order."""
        self._handling: Event | _Drained | _Closing | None = None
        """The event that `_work` is at. If that is cancelled, it handles the event again."""
        self._closing = False
        """True once `close` is past its callback and commit. A member that has left then does not rejoin."""

        # Partitions. Those that are being read are in `_fetch.cursors`.
        self._assigned: dict[TopicPartition, Assigned] = {}
        """The latest assignment of each partition. An earlier one that is still in `_events` is skipped."""
        self._answered_roll_call = 0
        """The number of the latest answer that `_work` has reached, after the assignments before it."""
        self._slow_roll_call_at: float | None = None
        """When to explain that a roll call is still unanswered; None if none is, and infinite once that is done."""
        self._announced: set[TopicPartition] = set()
        """The partitions that were passed to `on_assign`, and neither revoked nor lost since."""
        self._drain_numbers: Counter[TopicPartition] = Counter()
        """How many drains each partition has begun. Only the latest one counts."""
        self._drain_tasks: dict[TopicPartition, Background[None]] = {}
        """For each partition, the latest task that waits for its records to be processed after a revocation."""
        self._processed = asyncio.Event()
        """Wakes those tasks when the program may have finished with a partition's records."""

        # Stalls, in which the event loop could not run. Times are monotonic seconds.
        self._tick_due = math.inf
        """When `_tick` should wake next. If that is long past, there was a stall."""
        self._stall_noticed_at = -math.inf
        self._stall_seconds = 0.0
        """How late the tick was when the latest stall was noticed."""

        # After a failed `run`.
        self.failed_at: float | None = None
        """When a `run` failed, unless the consumer was read since. Any thread may set it."""
        self._absent = False
        """Whether the member has left because nothing reads."""
        self._read_again = asyncio.Event()
        """Set by the first read after the member has left, so that it rejoins."""

        self._session_task = Background(partial(self._guarded, self._run_sessions))
        self._work_task = Background(partial(self._guarded, self._work))
        self._tick_task = Background(partial(self._guarded, self._tick))

    async def _guarded(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run background work, and keep its failure to be raised to the program."""
        try:
            await work()
        except Exception as error:  # noqa: BLE001 - raised by `check`
            self._error = unexpected(f"the membership in group {self._member.group}", error)
            self._on_change()

    @override
    def _has_ended(self) -> bool:
        return self._session_task.done()

    # -- after a failed run

    async def _run_sessions(self) -> None:
        if self._member.may_be_member or not self._absent:  # otherwise it had left, and this task was restarted
            await self._run()
        while self._absent and self._error is None and not self._closing:
            self._on_stream_ended()
            self._member.on_left()
            await self._read_again.wait()
            if not self._closing:
                self._absent = False
                await self._run()

    async def _leave_if_unread(self) -> None:
        failed_at = self.failed_at
        seconds = self._release_timeout
        if failed_at is None or seconds is None or self._absent or self._closing or monotonic() < failed_at + seconds:
            return
        _log.warning(
            "a consumer leaves group %s, because it was not read for %g s after run() failed; its next read rejoins",
            self._member.group,
            seconds,
        )
        self._absent = True
        self._read_again.clear()
        events = self._member.abandon()
        self._out.set()
        for event in events:
            await self._enqueue(event)
        self._on_change()

    def on_read(self) -> None:
        """Note that the program reads, and rejoin if the member has left."""
        self.failed_at = None
        if self._absent:
            self._read_again.set()

    # -- session expiry

    async def _tick(self) -> None:
        """Commit what is done, and notice when the session has expired on this side."""
        while True:
            pause = min(COMMIT_SECONDS, self._member.session_timeout / 4)
            self._tick_due = monotonic() + pause
            await asyncio.sleep(pause)
            await self._expire()
            self._send_commit(self._to_commit())
            await self._leave_if_unread()
            self._explain_slow_roll_call()

    async def _expire(self) -> None:
        now = monotonic()
        if now - self._tick_due > self._member.session_timeout / 4:
            self._stall_noticed_at = now
            self._stall_seconds = now - self._tick_due
        for event in self._member.expire(now):
            await self._enqueue(event)

    def _report_loss(self, lost: Lost) -> None:
        member = self._member
        cause = str(self._trouble or "the coordinator removed this member")
        if monotonic() - self._stall_noticed_at < member.session_timeout:
            self._rejoin = Deadline(REJOIN_SECONDS)
            cause = (
                f"the client could not run for at least {self._stall_seconds:.1f} s, because a handler held the GIL "
                "or blocked the event loop, or the process was suspended "
                f"(raise session_timeout, now {member.session_timeout:g} s, or move the work to another process)"
            )
        names = ", ".join(map(str, lost.partitions[:3])) + (", ..." if len(lost.partitions) > 3 else "")
        _log.warning("the session in group %s expired and %s may go to other members: %s", member.group, names, cause)

    @override
    async def _await_rejoin(self) -> None:
        """After a stall, give lost partitions a moment to come back, so that their progress can be committed."""
        if monotonic() - self._tick_due > self._member.session_timeout / 4:
            await self._expire()
        while self._lost and not self._rejoin.passed and not self.calls_back:  # noqa: ASYNC110 - rare and short
            await asyncio.sleep(0.02)

    # -- partitions

    @override
    async def _enqueue(self, event: Event) -> None:
        if isinstance(event, Lost):
            # Drop them before the queued event is handled, so that nothing more is delivered or committed.
            self._drop(event)
        elif isinstance(event, Assigned):
            # An earlier assignment may still be queued. A partition lost since then must start at this one's offset.
            self._assigned.update(dict.fromkeys(event.partitions, event))
        await self._events.put(event)

    async def _work(self) -> None:
        """Handle events in order, because an assignment depends on the revocation before it."""
        while not self._closing:
            event = self._handling or await self._events.get()
            self._handling = event
            if isinstance(event, Assigned):
                await self._assign(event)
            elif isinstance(event, Revoked):
                await self._revoke(event.partitions)
            elif isinstance(event, _Drained):
                # The partition may have been assigned and revoked again, with another record in progress.
                if event.tp in self._draining and self._drain_numbers[event.tp] == event.number:
                    await self._give_back([event.tp])
            elif isinstance(event, Lost):
                await self._call_back(self._on_lost, set(event.partitions))
            elif isinstance(event, RollCalled):
                self._answered_roll_call = event.number
                self._slow_roll_call_at = None
            elif isinstance(event, _Closing):
                await self._revoke_all()
                return
            self._handling = None
            self._on_change()

    @property
    @override
    def calls_back(self) -> bool:
        """Whether the caller runs in one of this member's callbacks, or in a task or thread that it started."""
        call = _call.get()
        return call is not None and call.membership is self

    async def _call_back(self, callback: Callback | None, partitions: set[TopicPartition]) -> None:
        """Run a rebalance callback. Its exception is raised to the program later."""
        if callback is None or not partitions:
            return
        call = _Call(self)
        outer = _call.set(call)
        try:
            with collecting(()):  # its sends belong to no record
                await callback(partitions)
        except (Exception, asyncio.CancelledError) as error:
            task = asyncio.current_task()
            is_cancelled = isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling()
            if not (is_cancelled and self._closing):  # it is half done, so the program must not read on
                self._error = callback_failed(error)
            if is_cancelled:
                raise  # otherwise only something that the callback awaited was cancelled
        finally:
            call.membership = None
            _call.reset(outer)

    async def _assign(self, event: Assigned) -> None:
        self._slow_roll_call_at = None
        for tp, (topic_id, position) in event.partitions.items():
            if not self._member.owns(tp, topic_id) or self._assigned[tp] is not event:
                continue
            if tp in self._draining:
                self._fetch.take_back(self._draining.pop(tp))
            elif tp not in self._fetch.cursors:
                position = self._transactional.start_of(tp, topic_id, position)
                committed = position or Offset(-1)
                cursor = self._lost.pop(tp, None)
                if cursor is not None and cursor.topic_id == topic_id and committed.offset in cursor.own_commits:
                    self._fetch.take_back(cursor)  # nobody else has made progress in it
                    self._gone_while_processing.pop(tp, None)
                else:
                    cursor = self._fetch.add(tp, topic_id, position, skip_nothing=topic_id in event.committed_topics)
                cursor.committed, cursor.committed_epoch = committed
                cursor.own_commits = {committed.offset}
        taken = self._fetch.cursors.keys() - self._announced
        self._announced |= taken
        await self._call_back(self._on_assign, taken)

    async def _await_starts(self, partitions: tuple[TopicPartition, ...]) -> None:
        """Without a commit, the next owner would take a partition for an added one, and read all its history."""

        def is_unknown(cursor: Cursor | None) -> bool:
            return cursor is not None and not cursor.resolved and cursor.start != "earliest" and cursor.error is None

        deadline = Deadline(START_SECONDS)
        while not deadline.passed and any(is_unknown(self._fetch.cursors.get(tp)) for tp in partitions):  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    async def _revoke(self, partitions: tuple[TopicPartition, ...]) -> None:
        await self._await_starts(partitions)
        free = []
        for tp in partitions:
            if not self._member.releases(tp):
                continue  # assigned again or lost meanwhile
            cursor = self._fetch.remove(tp) or self._draining.get(tp)
            if cursor is not None:
                self._draining[tp] = cursor
            if cursor is not None and (cursor.is_processing or cursor.holds):
                self._start_drain(cursor)
            else:
                free.append(tp)
        await self._give_back(free)

    async def _revoke_all(self) -> None:
        """Call `on_revoke` with all of the member's partitions."""
        announced, self._announced = self._announced, set()
        await self._call_back(self._on_revoke, announced)

    def _start_drain(self, cursor: Cursor) -> None:
        """Let a revoked partition wait until its current records are done, and the sends for its records have ended."""
        former = self._drain_tasks.pop(cursor.tp, None)
        if former is not None:
            former.cancel()  # it was assigned again meanwhile, so its timeout restarts
        self._drain_numbers[cursor.tp] += 1
        self._drain_tasks[cursor.tp] = Background(partial(self._drain, cursor, self._drain_numbers[cursor.tp]))

    async def _drain(self, cursor: Cursor, number: int) -> None:
        try:
            async with asyncio.timeout(self._release_timeout):
                while cursor.is_processing:
                    self._processed.clear()
                    await self._processed.wait()
                while cursor.waits_for_sends:  # noqa: ASYNC110 - they end in the threads of any clients
                    await asyncio.sleep(SENDS_POLL_SECONDS)
        except TimeoutError:
            pass  # release it anyway: a later commit is refused for its stale epoch
        await self._events.put(_Drained(cursor.tp, number))

    async def _give_back(self, partitions: Collection[TopicPartition]) -> None:
        leaving = {tp for tp in partitions if self._member.releases(tp)}
        if not leaving:
            return
        announced = leaving & self._announced
        self._announced -= announced
        await self._call_back(self._on_revoke, announced)
        await self._commit_done()
        for tp in leaving:
            if self._member.releases(tp):  # otherwise it came back, and is assigned next
                self._forget(tp)
        self._member.release(leaving)
        self._out.set()

    def _drop(self, lost: Lost) -> None:
        if not lost.deleted:
            if not self._absent:
                self._report_loss(lost)
            # With manual commits, a callback may discard unsaved work and rely on getting those records again.
            if self._auto_commit or (self._on_lost is None and self._on_assign is None):
                self._lost.update(self._fetch.cursors)
        for tp in lost.partitions:
            self._forget(tp, deleted=lost.deleted)
            self._announced.discard(tp)

    def _forget(self, tp: TopicPartition, *, deleted: bool = False) -> None:
        cursor = self._fetch.remove(tp) or self._draining.pop(tp, None)
        if cursor is not None:
            self._transactional.on_removed(cursor)
        if cursor is not None and not deleted and cursor.is_processing:
            self._gone_while_processing[tp] = cursor

    def on_processed(self) -> None:
        """Note that the delivered records are processed, because the program has asked for more."""
        self._processed.set()

    # -- the end of a read

    @property
    def expects_partitions(self) -> bool:
        """Whether more partitions may come, such as those of a member that has crashed."""
        return self._member.roll_call != self._answered_roll_call

    def call_roll(self) -> None:
        """Have the coordinator settle `expects_partitions`."""
        self._member.call_roll()
        self._out.set()
        if self._slow_roll_call_at is None:
            self._slow_roll_call_at = monotonic() + SLOW_ROLL_CALL_SECONDS

    def _explain_slow_roll_call(self) -> None:
        if self._slow_roll_call_at is not None and monotonic() > self._slow_roll_call_at:
            self._slow_roll_call_at = math.inf
            _log.warning(
                "this member of group %s has read its partitions, and waits for those of members that do not answer; "
                "the group removes a crashed member after its session timeout",
                self._member.group,
            )

    # -- closing

    async def close(self, timeout: float | None) -> None:
        """Call `on_revoke`, commit processed records, leave the consumer group, and end the session. If this is
        cancelled, the session ends at once without telling the coordinator.

        Raises:
            QuorumlogError: an unreported background failure, such as a callback's.
        """
        deadline = Deadline(timeout)
        try:
            if not self._session_task.done():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(timeout):
                        if self.calls_back:
                            await self._revoke_all()
                        else:
                            await self._await_rejoin()
                            await self._events.put(_Closing())
                            await asyncio.wait([self._work_task])
                        await self._commit_done()
            self._closing = True
            if self._member.may_be_member and not self._session_task.done():
                self._send_commit(self._to_commit())  # in case there was no time to commit
                self._member.leave()
                self._out.set()
                # The coordinator confirms the leave by ending the stream.
                await asyncio.wait([self._session_task], timeout=self._seconds_to_leave(deadline))
                if not self._session_task.done():
                    self._cluster.farewell_missed_at = monotonic()
        finally:
            self._closing = True
            tasks = {self._session_task, self._work_task, self._tick_task, *self._drain_tasks.values()}
            if self.calls_back:
                tasks.remove(self._work_task)  # it waits for this callback, and then ends
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._on_stream_ended()  # commits in flight will get no response
        if self._error is not self._raised:  # not reported yet
            self.check()

    def _seconds_to_leave(self, deadline: Deadline) -> float:
        if self._member.joined:
            return max(deadline.remaining(LEAVE_SECONDS), 1.0)
        # The members of a client close one after the other, and must not each wait for the same election.
        in_vain = self._cluster.out_of_reach or self._cluster.farewell_missed_at > self._outside_since
        return 0.0 if in_vain else deadline.remaining(LEAVE_SECONDS)


def callback_failed(error: BaseException) -> QuorumlogError:
    """Wrap an exception that a user's callback has raised."""
    if isinstance(error, QuorumlogError):
        return error
    what = f"{type(error).__name__}: {error}".removesuffix(": ")
    failed = Fatal(f"a callback of the consumer raised {what}", hint="see __cause__ for the traceback")
    failed.__cause__ = error
    return failed
