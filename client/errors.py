"""The client's exceptions. Each is a `QuorumlogError`, and either `Retriable` or `Fatal`.

Every error has a `code`, a `hint` and an `outcome`, and can be pickled. Use `retriable` to decide whether to retry.
"""

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from typing import override

from quorumlog.common.text import first_few
from quorumlog.proto import client_pb2
from quorumlog.records import Record

_log = logging.getLogger("quorumlog")


class Outcome(Enum):
    """Whether the records of a failed call are in the log."""

    NONE = "NONE"
    """The call had no records to append."""
    NOT_APPENDED = "NOT_APPENDED"
    """Certainly not in the log, and never will be."""
    UNKNOWN = "UNKNOWN"
    """May be in the log, now or later."""


class QuorumlogError(Exception):
    """The base class of all client errors.

    Args:
        message: what happened.
        hint: how to fix it.
        code: the error code from client.proto, or "CLIENT" for an error that the client raised itself.
        outcome: whether the records are in the log.
        leader: the leader's address, if the node named one.
        retry_after_seconds: how long the node asked the client to wait, or 0.
    """

    def __init__(
        self,
        message: str,
        *,
        hint: str = "",
        code: str = "CLIENT",
        outcome: Outcome = Outcome.NONE,
        leader: str = "",
        retry_after_seconds: float = 0.0,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.code = code
        self.outcome = outcome
        self.leader = leader
        self.retry_after_seconds = retry_after_seconds
        self.ends_wait = False
        """True if the program raised this error in `on_waiting`, which stops the retries."""
        self._peer_absent = False

    @property
    def retriable(self) -> bool:
        """Whether the same call may succeed later."""
        return self.may_pass and not self.ends_wait

    @property
    def may_pass(self) -> bool:
        """Whether the cause is temporary. Unlike `retriable`, this stays true when `on_waiting` ends the call."""
        return isinstance(self, Retriable)

    @override
    def __str__(self) -> str:
        return f"{self.message} ({self.hint})" if self.hint else self.message

    @override
    def __reduce__(self) -> tuple[object, ...]:
        # The default calls the class with `args`, which lack the keyword arguments.
        return _unpickle, (type(self), self.args), self.__dict__


def _unpickle(cls: type[QuorumlogError], args: tuple[object, ...]) -> QuorumlogError:
    error = OSError.__new__(cls) if issubclass(cls, OSError) else Exception.__new__(cls)
    error.args = args
    return error


class Retriable(QuorumlogError):
    """The same call may succeed later."""


class Fatal(QuorumlogError):
    """The same call fails again until something changes."""


class NotLeader(Retriable):
    """Another node leads the partition. `.leader` is its address, if known."""


class NoLeader(Retriable):
    """The partition has no leader at the moment."""


class NotYetAvailable(Retriable):
    """The node has not caught up far enough to answer."""


class NotCoordinator(Retriable):
    """Another node coordinates the group. `.leader` is its address, if known."""


class WrongCluster(Retriable):
    """The node at this address belongs to another cluster."""


class Throttled(Retriable):
    """The node is overloaded, or the user is over a quota. Retry after `.retry_after_seconds`."""


class TimedOut(Retriable, TimeoutError):
    """The timeout expired. The operation may still complete."""


class ConnectionFailed(Retriable, ConnectionError):
    """The client could not connect to a node.

    Args:
        message: what happened.
        hint: the likely fix.
        address: the host:port that failed; several are separated by commas.
        stage: the step that failed: dns, tcp, tls, auth or protocol.
        code: as in `QuorumlogError`.
        refused: every address refused the connection, did not resolve, or failed the TLS handshake.
    """

    def __init__(
        self, message: str, *, hint: str, address: str, stage: str, code: str = "CLIENT", refused: bool = False
    ) -> None:
        super().__init__(message, hint=hint, code=code)
        self.address = address
        self.stage = stage
        self.refused = refused


class InvalidRequest(Fatal, ValueError):
    """An argument is invalid, or conflicts with the state of the cluster."""


class AmqpRefused(InvalidRequest):
    """What would close a channel on the AMQP port."""

    reply_code = 406
    """403: a reserved name; 404: something is missing; 405: an exclusive queue; 406: a conflict or a bad argument."""


class AuthenticationFailed(Fatal):
    """The login is missing, wrong or expired, or its user was deleted or has a new password."""


class NotAuthorized(Fatal):
    """No ACL allows the operation.

    `.operation`, `.resource_type` and `.resource` name the missing permission as an `Acl` does. They are empty if the
    node names none.
    """

    operation = ""
    resource_type = ""
    resource = ""
    _denial: client_pb2.Denial | None = None


class UnknownTopic(Fatal):
    """The topic does not exist."""


class UnknownPartition(Fatal):
    """The topic has no such partition."""


class UnknownQueue(Fatal):
    """No queue has that name."""


class QueueExists(Fatal):
    """A queue of that name exists already."""


class LimitExceeded(Fatal):
    """The cluster or a team may have no more topics, stored bytes, connections or the like. See `client.limits`."""


class QueueFull(Fatal):
    """The queue has reached `max_length` or `max_bytes`; `.room` more messages would fit."""

    room = 0


class OffsetConflict(Fatal):
    """A send with `expected_offset` was refused, because the partition ends at `.end_offset`."""

    end_offset = 0


class RequestFailed(Fatal):
    """The handler of `Worker.run` rejected the request or failed. The queue does not retry it."""


class LeaseLost(Fatal):
    """The job's lease had ended before it was settled, so another worker may run it too."""


class AlreadyResolved(Fatal):
    """A half message was committed or rolled back before this call, which cannot change that."""


class TopicExists(Fatal):
    """A topic of this name already exists."""


class UnknownGroup(Fatal):
    """The consumer group does not exist."""


class GroupNotEmpty(Fatal):
    """The operation needs a group without members."""


class RecordTooLarge(Fatal):
    """A record or its batch exceeds the size limit."""


class BatchCorrupt(Retriable):
    """A batch failed its checksum."""


class Fenced(Fatal):
    """Another producer or group member has taken over."""


class TransactionAborted(Retriable):
    """The transaction took no effect, as after its timeout or a rebalance. Its consumer delivers the records again."""


class Closed(Fatal):
    """The client, producer or consumer is closed."""


class ForkedProcess(Fatal):
    """A forked child used a consumer, future or asyncio client of its parent, or S3 after its parent had."""


class OffsetOutOfRange(Fatal):
    """The offset is not in the log: retention deleted it, or it was never written.

    Args:
        message: what happened.
        hint: how to fix it.
        log_start_offset: the oldest offset, or -1 if unknown.
        log_end_offset: the high watermark, exclusive.
        code: as in `QuorumlogError`.
    """

    def __init__(
        self, message: str, *, hint: str = "", log_start_offset: int, log_end_offset: int, code: str = "OUT_OF_RANGE"
    ) -> None:
        super().__init__(message, hint=hint, code=code)
        self.log_start_offset = log_start_offset
        self.log_end_offset = log_end_offset


class Diverged(Fatal):
    """A recovery has dropped records that the consumer had already read.

    Args:
        message: what happened.
        hint: how to fix it.
        end_offset: the first offset at which the logs differ. It is safe to continue from there.
        leader_epoch: the log's highest epoch at or below the consumer's, or 0 if there is none.
        code: as in `QuorumlogError`.
    """

    def __init__(
        self, message: str, *, hint: str = "", end_offset: int, leader_epoch: int, code: str = "DIVERGED"
    ) -> None:
        super().__init__(message, hint=hint, code=code)
        self.end_offset = end_offset
        self.leader_epoch = leader_epoch


class RegistryUnavailable(Retriable):
    """The schema registry could not be asked. The record is not at fault, so it is neither skipped nor rejected."""


class ArchiveUnavailable(Retriable):
    """The disk or the bucket of an archive does not answer at the moment."""


class ArchiveError(Fatal):
    """An archive cannot be used as it is: access is denied, its format is newer, or it does not fit the topic."""


class ArchiveDamaged(ArchiveError):
    """A file of an archive is damaged or missing. The message names it, and a consumer stays before its records."""


class DecodeFailed(Fatal):
    """A codec rejected a record's value or key. `.record` holds the raw bytes; the consumer stays at that record."""

    def __init__(self, message: str, *, hint: str = "", record: Record) -> None:
        super().__init__(message, hint=hint)
        self.record = record


@dataclass(frozen=True, slots=True)
class FailedBatch:
    """Records of one partition that failed together. `partition` is -1 if none was chosen yet."""

    topic: str
    partition: int
    count: int
    outcome: Outcome
    error: QuorumlogError
    values: Sequence[bytes | None] = ()
    keys: Sequence[bytes | None] = ()

    @override
    def __repr__(self) -> str:
        return f"FailedBatch({self._place}, {self.count} records, {self.outcome.value}, {self.error.code})"

    @property
    def _place(self) -> str:
        return self.topic if self.partition < 0 else f"{self.topic}[{self.partition}]"


NOT_DELIVERED = " were not delivered; "
"""Part of the text of every `DeliveryFailed`."""


class DeliveryFailed(Fatal):
    """Records were not delivered.

    Args:
        batches: the failed batches, each with its own outcome and cause. The error's `outcome` is NOT_APPENDED only if
            that is true of every batch.
    """

    def __init__(self, batches: Sequence[FailedBatch]) -> None:
        assert batches, "a failed delivery names what was not delivered"
        self.batches = tuple(batches)
        first = self.batches[0]
        places = sorted({b._place for b in self.batches})
        shown = first_few(places)
        certain = all(b.outcome is Outcome.NOT_APPENDED for b in self.batches)
        outcome = Outcome.NOT_APPENDED if certain else Outcome.UNKNOWN
        count = sum(b.count for b in self.batches)
        certainty = "none of them was appended" if certain else "some of them may have been appended"
        super().__init__(
            f"{count} record(s) for {shown}{NOT_DELIVERED}{certainty}; first cause: {first.error.message}",
            hint=first.error.hint,
            code=first.error.code,
            outcome=outcome,
        )

    @property
    def count(self) -> int:
        """Number of records that were not delivered."""
        return sum(b.count for b in self.batches)


_CLASSES: dict[str, type[QuorumlogError]] = {
    "INVALID_REQUEST": InvalidRequest,
    "INVALID_NAME": InvalidRequest,
    "INVALID_CONFIG": InvalidRequest,
    "INVALID_REPLICATION": InvalidRequest,
    "INVALID_TRANSACTION_TIMEOUT": InvalidRequest,
    "UNKNOWN_USER": InvalidRequest,
    "USER_EXISTS": InvalidRequest,
    "UNAUTHENTICATED": AuthenticationFailed,
    "NOT_AUTHORIZED": NotAuthorized,
    "WRONG_CLUSTER": WrongCluster,
    "UNKNOWN_TOPIC": UnknownTopic,
    "UNKNOWN_PARTITION": UnknownPartition,
    "TOPIC_EXISTS": TopicExists,
    "UNKNOWN_QUEUE": UnknownQueue,
    "QUEUE_EXISTS": QueueExists,
    "NOT_LEADER": NotLeader,
    "NOT_YET_AVAILABLE": NotYetAvailable,
    "NO_LEADER": NoLeader,
    "RECORD_TOO_LARGE": RecordTooLarge,
    "BATCH_CORRUPT": BatchCorrupt,
    "PRODUCER_FENCED": Fenced,
    "UNKNOWN_MEMBER": Fenced,
    "STALE_MEMBER_EPOCH": Fenced,
    "PARTITION_NOT_OWNED": Fenced,
    "NOT_COORDINATOR": NotCoordinator,
    "GROUP_NOT_EMPTY": GroupNotEmpty,
    "UNKNOWN_GROUP": UnknownGroup,
    "LIMIT_EXCEEDED": LimitExceeded,
    "THROTTLED": Throttled,
    "TIMED_OUT": TimedOut,
}

_OUTCOMES = {
    client_pb2.OUTCOME_UNSPECIFIED: Outcome.NONE,
    client_pb2.NOT_APPENDED: Outcome.NOT_APPENDED,
    client_pb2.OUTCOME_UNKNOWN: Outcome.UNKNOWN,
}


def code_name(code: int) -> str:
    """Return the name of an error code, or `CODE_<n>` for one that is newer than this client."""
    known = client_pb2.ErrorCode.DESCRIPTOR.values_by_number.get(code)
    return str(known.name) if known is not None else f"CODE_{code}"


def outcome_of(error: client_pb2.Error) -> Outcome:
    """Return the outcome an error carries; one this client does not know counts as UNKNOWN."""
    return _OUTCOMES.get(error.outcome, Outcome.UNKNOWN)


def from_wire(error: client_pb2.Error) -> QuorumlogError:
    """Turn a protocol error message into its exception.

    A code without a class of its own, or one that is newer than this client, becomes a plain `Retriable` or `Fatal`
    by its flag. The flag also wins where it disagrees with the class.
    """
    code = code_name(error.code)
    if error.code == client_pb2.OUT_OF_RANGE:
        return OffsetOutOfRange(
            error.message,
            hint=error.hint,
            log_start_offset=error.log_start_offset,
            log_end_offset=error.log_end_offset,
        )
    if error.code == client_pb2.DIVERGED:
        return Diverged(error.message, hint=error.hint, end_offset=error.end_offset, leader_epoch=error.leader_epoch)
    if error.code == client_pb2.QUEUE_FULL:
        full = QueueFull(error.message, hint=error.hint, code=code, outcome=outcome_of(error))
        full.room = error.room
        return full
    if error.code == client_pb2.OFFSET_CONFLICT:
        conflict = OffsetConflict(error.message, hint=error.hint, code=code, outcome=outcome_of(error))
        conflict.end_offset = error.log_end_offset
        return conflict
    if error.amqp_reply_code:
        refusal = AmqpRefused(error.message, hint=error.hint, code=code)
        refusal.reply_code = error.amqp_reply_code
        return refusal
    base: type[QuorumlogError] = Retriable if error.retriable else Fatal
    cls = _CLASSES.get(code, base)
    if not issubclass(cls, base):
        cls = base
    made = cls(
        error.message or code,
        hint=error.hint,
        code=code,
        outcome=outcome_of(error),
        leader=error.leader.address,
        retry_after_seconds=error.retry_after_ms / 1000,
    )
    made._peer_absent = error.peer_absent
    if isinstance(made, NotAuthorized) and error.HasField("denial"):
        made._denial = denial = error.denial
        made.operation, made.resource_type, made.resource = denial.operation, error.resource_type, denial.resource
    return made


def producer_closed() -> Closed:
    """Return the error for a send after `close`."""
    return Closed("the producer is closed", hint="open another one: client.producer()")


def unexpected(doing: str, error: Exception, outcome: Outcome = Outcome.NONE) -> Fatal:
    """Wrap an unexpected exception that ended `doing`, for the callers that wait. It becomes the error's cause."""
    failed = Fatal(
        f"{doing} ended with {type(error).__name__}: {error}",
        hint="please report this, unless the program was exiting or a callback raised it",
        outcome=outcome,
    )
    failed.__cause__ = error
    return failed


def transaction_failure(error: QuorumlogError) -> QuorumlogError:
    """Return TransactionAborted if repeating a transaction that `error` has ended can help; otherwise `error`."""
    cause = error.batches[0].error if isinstance(error, DeliveryFailed) else error
    forgotten = cause.code in ("TRANSACTION_ABORTED", "INVALID_TRANSACTION_STATE", "UNKNOWN_PRODUCER")
    if not (cause.may_pass or isinstance(cause, Fenced) or forgotten):
        return error
    aborted = TransactionAborted(
        f"cannot commit: {cause.message}",
        hint="repeat the work in a new transaction; after a timeout, do less in each or raise transaction_timeout",
        code="TRANSACTION_ABORTED",
        outcome=Outcome.NOT_APPENDED,
    )
    aborted.__cause__ = error
    return aborted


def raise_if_refused(errors: Iterable[QuorumlogError]) -> None:
    """Raise the first error that is about the login or its permissions, and so says nothing of a node's health."""
    for error in errors:
        if isinstance(error, AuthenticationFailed | NotAuthorized | LimitExceeded) or error.code == "TOKEN_EXPIRED":
            raise error


def client_closed(outcome: Outcome = Outcome.NONE) -> Closed:
    """Return the error for a client that is used after its close, or during it."""
    return Closed("the client is closed", hint="connect again", outcome=outcome)


@contextmanager
def leaving(what: str, error: BaseException | None) -> Iterator[None]:
    """Wrap the closing of `what` at the end of a user's `with` block. If `error` ended that block, a failure to close
    is added to it as a note instead of replacing it.
    """
    try:
        yield
    except QuorumlogError as failed:
        if error is None:
            raise
        error.add_note(f"while leaving the {what}: {failed}")
        if isinstance(error, SystemExit) and not isinstance(failed, Closed):  # Python prints none of its notes
            with suppress(QuorumlogError):  # a logging handler may use what was just closed
                _log.error("while leaving the %s: %s", what, failed)
