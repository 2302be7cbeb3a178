"""A group member's partitions: assignment, revocation, callbacks and commits."""

import asyncio
import contextlib
import logging
import math
import shlex
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import count
from typing import Any

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.consuming.group_session import GroupSession
from quorumlog.core.consumer import commits
from quorumlog.core.consumer.cursor import Cursor
from quorumlog.core.consumer.fetcher import FetchCore
from quorumlog.core.consumer.group_member import Assigned, Committed, Event, Lost, Member, Positions, Revoked
from quorumlog.core.consumer.transactional import TransactionalPositions
from quorumlog.core.sends import SENDS_POLL_SECONDS, collecting
from quorumlog.errors import (
    Closed,
    Fatal,
    Fenced,
    Outcome,
    QuorumlogError,
    unexpected,
)
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset, TopicPartition
from quorumlog.util.backoff import full_jitter
from quorumlog.util.clock import monotonic
from quorumlog.util.timeouts import within
from quorumlog.waiting import timed_out

COMMIT_SECONDS = 1.0
_COMMIT_ANSWER_SECONDS = 5.0
# Long enough for an election. If a member exits without leaving, its partitions stay unread for a session timeout.
LEAVE_SECONDS = 5.0
# How long a commit or close waits for partitions to come back after this process was stalled.
REJOIN_SECONDS = 5.0
# How long a revoked partition waits for the lookup of its start. Long enough for an election.
START_SECONDS = 5.0
# How long a partial assignment keeps a consumer from ending at its stop. The coordinator plans the rest within a
# second, but tells only the members whose partitions change.
PARTIAL_SECONDS = 2.0

_log = logging.getLogger("quorumlog")

Callback = Callable[[set[TopicPartition]], Awaitable[None]]


@dataclass(slots=True)
class _Call:
    """One call of a user's callback. `membership` is cleared when it returns."""

    membership: "Membership | None"


_call: ContextVar[_Call | None] = ContextVar("call", default=None)
"""The current callback call. Tasks and threads that the callback starts inherit it, and may outlive the call."""


@dataclass(frozen=True, slots=True)
class _Drained:
    """An event from a task of `_drain`: processing of a revoked partition has ended or timed out."""

    tp: TopicPartition
    task: "asyncio.Task[None] | None"


class _Closing:
    """The consumer is being closed: the last event."""


class Membership(GroupSession):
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
        super().__init__(cluster, member, on_change)
        self._raised: QuorumlogError | None = None
        """The failure that `check` last raised, so that `close` does not raise it again."""
        self._fetch = fetch
        self._auto_commit = auto_commit
        self._release_timeout = release_timeout
        self._on_assign = on_assign
        self._on_revoke = on_revoke
        self._on_lost = on_lost
        self._events: asyncio.Queue[Event | _Drained | _Closing] = asyncio.Queue(maxsize=1024)
        """What `_work` has yet to handle, in order."""
        self._closing = False
        """True once `close` is past its callback and commit. A member that has left then does not rejoin."""

        # Partitions. Those that are being read are in `_fetch.cursors`.
        self._assigned: dict[TopicPartition, Assigned] = {}
        """The latest assignment of each partition. An earlier one that is still in `_events` is skipped."""
        self._rest_due = Deadline(0)
        """Until then, the rest of a partial assignment may arrive."""
        self._announced: set[TopicPartition] = set()
        """The partitions that were passed to `on_assign`, and neither revoked nor lost since."""
        self._draining: dict[TopicPartition, Cursor] = {}
        """Revoked partitions that are not released yet. They deliver nothing more, but are still committed."""
        self._drain_tasks: dict[TopicPartition, asyncio.Task[None]] = {}
        """For each partition, the latest task that waits for its records to be processed after a revocation."""
        self._processed = asyncio.Event()
        """Wakes those tasks when the program may have finished with a partition's records."""
        self._gone_while_processing: dict[TopicPartition, Cursor] = {}
        """Partitions that were released or lost while the program processed their records. `commit` reports them."""
        self._lost: dict[TopicPartition, Cursor] = {}
        """The progress in partitions that were lost with the session, kept in case they come back."""
        self._transactional = TransactionalPositions()

        # Stalls, in which the event loop could not run. Times are monotonic seconds.
        self._tick_due = math.inf
        """When `_tick` should wake next. If that is long past, there was a stall."""
        self._stall_noticed_at = -math.inf
        self._stall_seconds = 0.0
        """How late the tick was when the latest stall was noticed."""
        self._rejoin = Deadline(0)
        """Until then, a commit or close waits for the partitions that a stall has lost to come back."""

        # After a failed `run`.
        self.failed_at: float | None = None
        """When a `run` failed, unless the consumer was read since. Any thread may set it."""
        self._absent = False
        """Whether the member has left because nothing reads."""
        self._read_again = asyncio.Event()
        """Set by the first read after the member has left, so that it rejoins."""

        self._session_task = asyncio.ensure_future(self._guarded(self._run_sessions()))
        self._work_task = asyncio.ensure_future(self._guarded(self._work()))
        self._tick_task = asyncio.ensure_future(self._guarded(self._tick()))

    async def _guarded(self, work: Coroutine[Any, Any, None]) -> None:
        """Run background work, and keep its failure to be raised to the program."""
        try:
            await work
        except Exception as error:  # noqa: BLE001 - raised by `check`
            self._error = unexpected(f"the membership in group {self._member.group}", error)
            self._on_change()

    def check(self) -> None:
        """Raise the background failure, if there was one."""
        self._raised = self._error
        if self._error is not None:
            raise self._error.with_traceback(None)

    # -- after a failed run

    async def _run_sessions(self) -> None:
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

    async def _await_rejoin(self) -> None:
        """After a stall, give lost partitions a moment to come back, so that their progress can be committed."""
        if monotonic() - self._tick_due > self._member.session_timeout / 4:
            await self._expire()
        while self._lost and not self._rejoin.passed and not self.calls_back:  # noqa: ASYNC110 - rare and short
            await asyncio.sleep(0.02)

    # -- partitions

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
            event = await self._events.get()
            if isinstance(event, Assigned):
                await self._assign(event)
            elif isinstance(event, Revoked):
                await self._revoke(event.partitions)
            elif isinstance(event, _Drained):
                # The partition may have been assigned and revoked again, with another record in progress.
                if event.tp in self._draining and self._drain_tasks.get(event.tp) is event.task:
                    await self._give_back([event.tp])
            elif isinstance(event, Lost):
                await self._call_back(self._on_lost, set(event.partitions))
            elif isinstance(event, _Closing):
                await self._revoke_all()
                return
            self._on_change()

    @property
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
            if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
                raise  # otherwise only something that the callback awaited was cancelled
            self._error = callback_failed(error)
        finally:
            call.membership = None
            _call.reset(outer)

    @property
    def expects_partitions(self) -> bool:
        """Whether more partitions may come in a moment, as when a crashed member's are handed out in two parts."""
        return not self._rest_due.passed

    async def _assign(self, event: Assigned) -> None:
        self._rest_due = Deadline(PARTIAL_SECONDS if event.may_be_partial else 0)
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
        self._drain_tasks[cursor.tp] = asyncio.ensure_future(self._drain(cursor))

    async def _drain(self, cursor: Cursor) -> None:
        try:
            async with within(self._release_timeout):
                while cursor.is_processing:
                    self._processed.clear()
                    await self._processed.wait()
                while cursor.waits_for_sends:  # noqa: ASYNC110 - they end in the threads of any clients
                    await asyncio.sleep(SENDS_POLL_SECONDS)
        except TimeoutError:
            pass  # release it anyway: a later commit is refused for its stale epoch
        await self._events.put(_Drained(cursor.tp, asyncio.current_task()))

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

    # -- commits

    def _cursors(self) -> list[Cursor]:
        return [*self._fetch.cursors.values(), *self._draining.values()]

    def _to_commit(self) -> dict[TopicPartition, tuple[bytes, Offset]]:
        return {
            cursor.tp: (cursor.topic_id, position)
            for cursor in self._cursors()
            if (position := commits.due(cursor, auto_commit=self._auto_commit)) is not None
        }

    def _send_commit(self, positions: Positions) -> "asyncio.Future[Committed] | None":
        commit_id = self._member.commit(positions) if positions else None
        if commit_id is None:
            return None
        self._out.set()
        # The commit may succeed without a response, so the committed position is unknown until one arrives.
        for cursor in self._cursors():
            if cursor.tp in positions:
                _topic_id, position = positions[cursor.tp]
                cursor.committed = -1
                cursor.committed_epoch = position.leader_epoch
                cursor.own_commits.add(position.offset)
        answer: asyncio.Future[Committed] = asyncio.get_running_loop().create_future()
        self._commits[commit_id] = answer
        return answer

    def _committed(self, event: Committed) -> None:
        answer = self._commits.pop(event.commit_id, None)
        if event.commit_id > max(self._commits, default=0):  # otherwise a later one is on its way
            self._note_committed(event.offsets)
        if answer is not None and not answer.done():
            answer.set_result(event)

    def _note_committed(self, offsets: Mapping[TopicPartition, int]) -> None:
        for tp, offset in offsets.items():
            cursor = self._fetch.cursors.get(tp) or self._draining.get(tp)
            if cursor is not None:
                cursor.committed = offset
                cursor.own_commits = {offset}

    async def _commit_done(self) -> None:
        """Commit processed records before a release, so that they are not delivered again.

        Retries across coordinator changes for one session timeout. By then the partitions are lost, or no coordinator
        accepts commits.
        """
        with contextlib.suppress(QuorumlogError, TimeoutError):
            async with within(self._member.session_timeout):
                for failures in count(1):
                    if await self._try_commit(failures):
                        break

    async def _try_commit(self, failures: int) -> bool:
        """Try to commit the processed records. False means try again; this call has already backed off.

        Raises:
            QuorumlogError: the commit was refused permanently.
        """
        wanted = self._to_commit()
        if not wanted:
            return True
        if not self._joined.is_set():
            await self._await_session()
            return False
        answer = self._send_commit(wanted)
        if answer is not None:
            await asyncio.wait([answer], timeout=_COMMIT_ANSWER_SECONDS)
            if answer.done() and not answer.cancelled():
                refused = answer.result().refused.values()
                if not refused:
                    return True
                for error in refused:
                    # Both are retried. A stale epoch means that a partition was just assigned again, and the next
                    # attempt has the new epoch. A deleted topic's partition is taken away, and the next attempt omits
                    # it.
                    if not error.retriable and error.code not in ("STALE_MEMBER_EPOCH", "UNKNOWN_TOPIC"):
                        raise error
        await asyncio.sleep(full_jitter(failures, self._cluster.rng))
        return False

    async def _await_session(self) -> None:
        """Wait for the member to rejoin, as after a coordinator change. The wait is short, because the partitions may
        be lost or the member closed first.
        """
        with contextlib.suppress(TimeoutError):
            async with within(COMMIT_SECONDS):
                await self._joined.wait()

    async def commit(self, timeout: float | None, positions: Mapping[TopicPartition, Offset] | None = None) -> None:
        """Commit `positions`, or the current ones, and wait until that is replicated; see `Consumer.commit`."""
        try:
            async with within(timeout):
                await self._await_rejoin()
                gone = await (self._commit_current() if positions is None else self._commit_chosen(positions))
        except TimeoutError:
            raise timed_out(
                f"the commit of group {self._member.group} was not answered within {timeout:.3g} s",
                "it may have succeeded: commit again, or run quorumlog doctor",
                self._trouble,
                Outcome.UNKNOWN,
            ) from None
        for tp in gone:
            self._lost.pop(tp, None)  # the caller now expects these records again
            self._gone_while_processing.pop(tp, None)
        if gone:
            raise Fenced(
                f"cannot commit {', '.join(map(str, gone))}: not assigned to this consumer any more",
                hint="the next owner gets the records again; see release_timeout and session_timeout",
            )

    async def _commit_current(self) -> list[TopicPartition]:
        """Returns the partitions that were lost with records in progress."""
        # A caller that has read on since was told of the others by `on_revoke` or `on_lost`.
        self._gone_while_processing = {
            tp: cursor for tp, cursor in self._gone_while_processing.items() if cursor.is_processing
        }
        in_callback = self.calls_back
        for cursor in self._cursors():
            commits.choose_current(cursor, include_processing=not in_callback)
        await self._commit_until_answered()
        if in_callback:
            return []  # losses are reported to the reading thread
        return [tp for tp, cursor in self._gone_while_processing.items() if commits.is_uncommitted(cursor)]

    async def _commit_chosen(self, positions: Mapping[TopicPartition, Offset]) -> list[TopicPartition]:
        """Returns the partitions that this member does not have."""
        cursors = [cursor for cursor in self._cursors() if cursor.tp in positions]
        for cursor in cursors:
            commits.choose(cursor, positions[cursor.tp])
        self._on_change()
        await self._commit_until_answered()
        held = set(self._cursors())
        made = {cursor.tp for cursor in cursors if cursor in held or cursor.committed >= positions[cursor.tp].offset}
        return [tp for tp in positions if tp not in made]

    async def _commit_until_answered(self) -> None:
        for failures in count(1):
            settled = await self._try_commit(failures)
            if self._lost and not self._rejoin.passed and not self.calls_back:  # lost while this was under way
                await self._await_rejoin()
            elif settled:
                return
            if self._session_task.done():
                self.check()
                raise Closed(
                    f"the consumer was closed before its commit in group {self._member.group} was answered",
                    hint=f"it may have succeeded: see quorumlog group describe {shlex.quote(self._member.group)}",
                    outcome=Outcome.UNKNOWN,
                )

    def offsets_for_transaction(self) -> tuple[pb.CommitOffsetsRequest, Callable[[], None]]:
        """Return what a transaction commits, and the function to call once it has. Raises Fenced."""
        member = self._member
        positions = self._transactional.to_commit(self._cursors())
        request = pb.CommitOffsetsRequest(
            group=member.group, member_id=member.member_id, member_epoch=member.member_epoch
        )
        for cursor, (offset, leader_epoch) in positions.items():
            partition = pb.TopicPartition(topic_id=cursor.topic_id, partition=cursor.tp.partition)
            request.offsets.add(partition=partition, offset=offset, leader_epoch=leader_epoch)
        return request, lambda: self._transactional.committed(positions, self._cursors())

    def rewind_transaction(self) -> None:
        """Deliver the records since the last commit again."""
        self._transactional.rewind([*self._cursors(), *self._lost.values()])
        self._on_change()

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
                    async with within(timeout):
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
