"""The transactions of a producer.

Initializing and ending run in a task of their own. So a caller's timeout or cancellation leaves nothing half done, and
the next transaction begins by waiting for that task.
"""

import asyncio
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Self

from quorumlog.aio.background import Background
from quorumlog.aio.consumer import Consumer
from quorumlog.aio.producing.dispatch import Dispatcher
from quorumlog.aio.producing.transactional_id import TransactionalId
from quorumlog.core.handled import Inbox
from quorumlog.core.producer.core import ProducerCore
from quorumlog.core.producer.partition_sender import PartitionSender
from quorumlog.errors import (
    Closed,
    Fatal,
    Fenced,
    InvalidRequest,
    Outcome,
    QuorumlogError,
    TimedOut,
    TransactionAborted,
    client_closed,
    leaving,
    transaction_failure,
)
from quorumlog.proto import client_pb2 as pb

CLOSE_SECONDS = 5.0
"""How long closing a producer waits for an abort. Otherwise the transaction ends at its timeout."""
INTERRUPTED_SECONDS = 1.0


class TransactionManager:
    """What the transactions of one producer share."""

    def __init__(self, identity: TransactionalId) -> None:
        self.identity = identity
        self.current: Transaction | None = None
        self.failure: QuorumlogError | None = None
        """Why the producer cannot go on."""
        self._task: Background[None] | None = None

    async def start(self) -> None:
        """Initialize at once: the previous instance's open transaction may hold back this program's consumer."""
        if self._task is None and self.failure is None:
            self.run(self.identity.init)

    def run(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start background work whose failure is final."""

        async def guarded() -> None:
            try:
                await work()
            except QuorumlogError as error:
                self.failure = error

        self._task = Background(guarded)

    async def wait(self, timeout: float | None, outcome: Outcome = Outcome.NONE) -> None:
        """Wait for the background work. Raises its failure, or TimedOut."""
        if (task := self._task) is not None:
            if not task.done():
                await asyncio.wait([task], timeout=timeout)
            if not task.done():
                raise TimedOut(
                    f"the transaction of {self.identity.name!r} did not finish within {timeout:g} s",
                    hint="the client keeps trying in the background; run quorumlog doctor",
                    outcome=outcome,
                )
            if not task.cancelled():
                task.result()
            elif self.failure is None:
                raise client_closed(outcome)
        if self.failure is not None:
            raise self.failure.with_traceback(None)

    async def close(self, timeout: float | None) -> None:
        """Abort the open transaction, and stop."""
        try:
            if self.current is not None and self.current._state == "open":
                self.current._start_abort()
            if self._task is not None and self.identity.producer.producer_id:
                await asyncio.wait([self._task], timeout=CLOSE_SECONDS if timeout is None else timeout)
        finally:
            undecided = self.current is not None and self.current._state == "committing"
            outcome = Outcome.UNKNOWN if undecided else Outcome.NONE
            self.failure = Closed("the producer is closed", hint="open another one: client.producer()", outcome=outcome)
            if self._task is not None:
                self._task.cancel()
            if self.current is not None and self.current._adding is not None:
                self.current._adding.cancel()


class Transaction:
    """Records and consumed offsets that take effect together; made by `Producer.transaction`.

    As a context manager it begins, and commits when the block ends. An exception aborts it.
    """

    def __init__(
        self,
        manager: TransactionManager,
        core: ProducerCore,
        dispatcher: Dispatcher,
        consumer: Consumer[Any, Any] | None,
        timeout: float | None,
    ) -> None:
        self._producer: object = None
        """Kept alive until the block ends: a producer that is dropped closes itself."""
        self._manager = manager
        self._core = core
        self._dispatcher = dispatcher
        self._consumer = consumer
        self._timeout = timeout
        self._state = "new"
        self._added: dict[PartitionSender, bool] = {}
        self._adding: Background[None] | None = None
        self._groups = [] if consumer is None else [_group_of(consumer)]
        """The consumer groups that are not added to the transaction yet."""
        self._failure: QuorumlogError | None = None
        """Why the commit has turned into an abort."""
        self._prepared = False
        """True once a commit has sent the records and offsets. It must not send them again after its decision."""
        self._offsets: pb.CommitOffsetsRequest | None = None
        """The consumer's positions when the commit began."""
        self._on_commit: Callable[[], None] | None = None
        """Tells the consumer that its offsets are committed."""

    async def begin(self) -> None:
        """Begin without a `with` block. If this fails, the consumer goes back to its last commit.

        Raises:
            InvalidRequest: the producer already has an open transaction.
            TransactionAborted: the previous commit had timed out, and has aborted or moved the consumer since.
            Fenced: another producer has taken over the transactional id.
        """
        self._producer = None  # it now refers to this transaction, and dropping it must still abort
        manager, previous = self._manager, self._manager.current
        self._require("begin", "new")
        if previous is not None and previous._state in ("new", "open"):
            raise InvalidRequest(
                "this producer already has an open transaction",
                hint="end it first; concurrent transactions need a producer and a transactional id each",
            )
        manager.current = self
        try:
            await manager.start()
            await manager.wait(self._timeout)
            if previous is not None and previous._state == "committing":
                previous._report()
                if previous._consumer is not None:  # it may have delivered those records again in the meantime
                    message = "the previous commit has succeeded after its timeout"
                    raise TransactionAborted(message, hint="read on: the consumer continues after that transaction")
            if self._consumer is not None and self._consumer._commit_in_doubt:
                raise Fatal(
                    "the outcome of this consumer's last transaction is not known",
                    hint="close the consumer together with that transaction's producer, and create both again",
                )
        except BaseException:
            manager.current = previous
            self._rewind()
            raise
        self._state, self._dispatcher.may_send = "open", self._may_send
        self._core.begin_transaction(manager.identity.producer.producer_id, manager.identity.producer.epoch)

    async def commit(self) -> None:
        """Commit. When this returns, the records and offsets are visible.

        Raises:
            TransactionAborted: it timed out, or the consumer's group has rebalanced. Repeat the work.
            DeliveryFailed: a record was refused, so the transaction is aborted.
            Fenced: another producer has taken over the transactional id. Close this one.
            TimedOut: the outcome is not known yet. Call `commit` again to learn it.
            InvalidRequest: it has already ended. Or a record's entry of `quorumlog.sql.first_time` is not committed,
                so the transaction is aborted.
        """
        if (inbox := self._inbox_for_commit()) is not None:
            try:
                await inbox.check_async()
            except BaseException as error:
                await self._end_block(error)
                raise
        if self._state != "committing":
            self._require("commit", "open")
            self._state = "committing"
            self._core.end_transaction()
            if self._consumer is not None:
                self._consumer._commit_in_doubt = True
            self._manager.run(self._commit)
        await self._manager.wait(self._timeout, Outcome.UNKNOWN)
        self._report()

    def _inbox_for_commit(self) -> Inbox | None:
        if self._consumer is None or self._state != "open":
            return None
        return self._consumer._inbox_for_commit(None)

    async def abort(self) -> None:
        """Discard the records. The consumer goes back to its last commit.

        Raises:
            InvalidRequest: it has already ended, or a commit is under way.
        """
        self._require("abort", "open")
        self._start_abort()
        await self._manager.wait(self._timeout)

    async def __aenter__(self) -> Self:
        producer = self._producer
        await self.begin()
        self._producer = producer
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self._end_block(error)
        finally:
            self._producer = None

    async def _end_block(self, error: BaseException | None) -> None:
        if self._state != "open":
            if error is None and self._state == "aborted":
                await self._manager.wait(self._timeout)  # raises if closing the producer has aborted it
        elif error is None:
            await self.commit()
        else:
            self._start_abort()
            with leaving("transaction", error):
                await self._manager.wait(self._timeout if isinstance(error, Exception) else INTERRUPTED_SECONDS)
            if isinstance(error, TransactionAborted) and isinstance(self._manager.failure, Fenced):
                raise self._manager.failure  # only the coordinator can tell fencing from a timeout

    def _require(self, action: str, state: str) -> None:
        if self._state != state:
            now = "has not begun" if self._state == "new" else f"is already {self._state}"
            raise InvalidRequest(
                f"cannot {action} a transaction that {now}", hint="use `with producer.transaction():` for each one"
            )

    def _report(self) -> None:
        """Report a commit's outcome. The consumer goes back only now, when the caller drops its records."""
        self._state = "committed" if self._failure is None else "aborted"
        if self._consumer is not None:
            self._consumer._commit_in_doubt = False
        if self._failure is not None:
            self._rewind()
            raise self._failure

    def _rewind(self) -> None:
        if self._consumer is not None and self._consumer._membership is not None:
            self._consumer._membership.rewind_transaction()
            self._consumer._entries.forget()

    def _may_send(self, sender: PartitionSender) -> bool:
        if sender not in self._added:
            self._added[sender] = False
            self._start_adding()
        return self._added[sender]

    def _start_adding(self) -> Background[None]:
        if self._adding is None or self._adding.done():
            self._adding = Background(self._add)
        return self._adding

    async def _add(self) -> None:
        try:
            while (senders := [sender for sender, added in self._added.items() if not added]) or self._groups:
                named = [pb.TopicPartition(topic_id=s.topic_id, topic=s.topic, partition=s.partition) for s in senders]
                await self._manager.identity.add(named, self._groups)
                self._added.update(dict.fromkeys(senders, True))
                self._groups = []
                self._dispatcher.wake()
        except QuorumlogError as error:
            if error.code == "UNKNOWN_TOPIC":  # it may have been created again
                for sender in senders:
                    self._core.fail_topic(sender.topic, error)
            self._fail_records(error)

    def _fail_records(self, cause: QuorumlogError) -> None:
        self._core.end_transaction(cause)
        self._dispatcher.made_room()

    async def _commit(self) -> None:
        """If it is cancelled and runs again, it goes on at the step that it had reached."""
        core = self._core
        if not self._prepared:
            await self._prepare()
            self._prepared = True
        if self._failure is None and core.failure is None and self._adding is not None:
            try:
                await self._manager.identity.end(commit=True)
            except QuorumlogError as error:
                if error.code != "TRANSACTION_ABORTED":
                    raise
                self._fail_records(error)
        if core.failure is not None:
            self._failure = transaction_failure(core.failure)
        if self._failure is not None:
            await self._abort()
        elif self._on_commit is not None:
            self._on_commit()

    async def _prepare(self) -> None:
        core = self._core
        membership = None if self._consumer is None else self._consumer._membership
        try:
            if membership is not None and self._offsets is None:
                self._offsets, self._on_commit = membership.offsets_for_transaction()
            with core.flush():
                self._dispatcher.wake()
                if membership is not None and self._offsets is not None and self._offsets.offsets:
                    await membership.commit(None, {})  # a plain commit must not arrive after this one
                    await asyncio.shield(self._start_adding())
                    if core.failure is None:
                        await self._manager.identity.commit_offsets(self._offsets)
                for batch in core.unsettled_batches():
                    await batch.wait_async()
        except QuorumlogError as error:
            self._fail_records(error)

    def _start_abort(self) -> None:
        self._state = "aborted"
        self._fail_records(TransactionAborted("the transaction was aborted"))
        self._rewind()
        self._manager.run(self._abort)

    async def _abort(self) -> None:
        self._core.failure = None
        self._core.take_failed()
        if self._adding is not None:
            self._adding.cancel()
            await self._manager.identity.end(commit=False)


def _group_of(consumer: Consumer[Any, Any]) -> str:
    given: object = consumer
    if not isinstance(given, Consumer) or consumer._settings.group is None or consumer._settings.commit != "manual":
        raise InvalidRequest(
            "a transaction can only commit for a consumer that has a group and does not commit by itself",
            hint='use client.consumer(topic, group=..., commit="manual")',
        )
    if consumer._loop not in (None, asyncio.get_running_loop()):
        raise InvalidRequest("the consumer belongs to another client", hint="create both with the same client")
    return consumer._settings.group
