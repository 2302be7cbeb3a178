"""A group member's commits: in the background, on request, before a release, and in transactions."""

import asyncio
import contextlib
import shlex
from abc import abstractmethod
from collections.abc import Callable, Mapping
from itertools import count
from typing import override

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.consuming.group_session import GroupSession
from quorumlog.core.consumer import commits
from quorumlog.core.consumer.cursor import Cursor
from quorumlog.core.consumer.fetcher import FetchCore
from quorumlog.core.consumer.group_member import Committed, Member, Positions
from quorumlog.core.consumer.transactional import TransactionalPositions
from quorumlog.errors import Closed, Fenced, Outcome, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset, TopicPartition
from quorumlog.util.backoff import full_jitter
from quorumlog.waiting import timed_out

_COMMIT_ANSWER_SECONDS = 5.0
_SESSION_WAIT_SECONDS = 1.0


class CommittingSession(GroupSession):
    """The base of `Membership`, which moves the partitions between `_fetch`, `_draining` and `_lost`."""

    def __init__(
        self, cluster: Cluster, member: Member, fetch: FetchCore, on_change: Callable[[], None], *, auto_commit: bool
    ) -> None:
        super().__init__(cluster, member, on_change)
        self._fetch = fetch
        self._auto_commit = auto_commit
        self._draining: dict[TopicPartition, Cursor] = {}
        """Revoked partitions that are not released yet. They deliver nothing more, but are still committed."""
        self._gone_while_processing: dict[TopicPartition, Cursor] = {}
        """Partitions that were released or lost while the program processed their records. `commit` reports them."""
        self._lost: dict[TopicPartition, Cursor] = {}
        """The progress in partitions that were lost with the session, kept in case they come back."""
        self._transactional = TransactionalPositions()
        self._rejoin = Deadline(0)
        """Until then, a commit or close waits for the partitions that a stall has lost to come back."""

    @property
    @abstractmethod
    def calls_back(self) -> bool:
        """Whether the caller runs in one of this member's callbacks."""

    @abstractmethod
    async def _await_rejoin(self) -> None:
        """After a stall, wait a moment for lost partitions to come back."""

    @abstractmethod
    def _has_ended(self) -> bool:
        """Whether no further session will be opened."""

    def _cursors(self) -> list[Cursor]:
        return [*self._fetch.cursors.values(), *self._draining.values()]

    def _to_commit(self) -> dict[TopicPartition, tuple[bytes, Offset]]:
        return {
            cursor.tp: (cursor.topic_id, position)
            for cursor in self._cursors()
            if (position := commits.due(cursor, auto_commit=self._auto_commit)) is not None
        }

    def _send_commit(self, positions: Positions) -> asyncio.Future[Committed] | None:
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

    @override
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
            async with asyncio.timeout(self._member.session_timeout):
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
            async with asyncio.timeout(_SESSION_WAIT_SECONDS):
                await self._joined.wait()

    async def commit(self, timeout: float | None, positions: Mapping[TopicPartition, Offset] | None = None) -> None:
        """Commit `positions`, or the current ones, and wait until that is replicated; see `Consumer.commit`."""
        try:
            async with asyncio.timeout(timeout):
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
            if self._has_ended():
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
