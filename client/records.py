"""Records, positions and delivery results."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple, override


class TopicPartition(NamedTuple):
    """One partition of one topic."""

    topic: str
    partition: int

    @override
    def __str__(self) -> str:
        return f"{self.topic}[{self.partition}]"


@dataclass(frozen=True, slots=True)
class MessageState:
    """Where a message of a queue stands.

    `status` is "waiting", "blocked" behind its key, "retrying" at `next_try`, "running" at its `holder`, or "dying" on
    its way to the dead-letter queue. `attempt` is the running or next one. `error` is the start of its last error.
    """

    status: str
    attempt: int
    next_try: datetime | None
    holder: str | None
    error: str | None


@dataclass(frozen=True, slots=True)
class ScanProgress:
    """How many messages a search has read, how many matched, and how many values its filter could not read.

    `withheld` says that it has left delayed messages out for lack of permission.
    """

    scanned: int
    matched: int
    unreadable: int
    withheld: bool = False


class Record[V = bytes, K = bytes](NamedTuple):
    """A consumed record. It is a named tuple, the fastest kind of object to create.

    `key` and `value` are bytes, or what the consumer's codecs return. A `value` of None is a tombstone. `timestamp` is
    Unix time in seconds, to the millisecond. `headers` keeps order and repeated names. `leader_epoch` is the Raft term
    in which the record was appended.
    """

    topic: str
    partition: int
    offset: int
    timestamp: float
    key: K | None
    value: V | None
    headers: tuple[tuple[str, bytes | None], ...]
    leader_epoch: int

    @property
    def state(self) -> MessageState | None:
        """Its state in the queue, if it comes from `Queues.peek`."""
        return getattr(self, "_state", None)

    @override
    def __repr__(self) -> str:
        key, value = _summary("key", self.key), _summary("value", self.value)
        return f"Record({self.topic}[{self.partition}]@{self.offset}, {key}, {value}, {len(self.headers)} headers)"


class PeekedRecord(Record):
    """Holds the state outside the tuple, which programs unpack."""

    _state: MessageState | None


def _summary(name: str, content: object) -> str:
    if content is None:
        return f"no {name}"
    return f"{name} {len(content)} B" if isinstance(content, bytes) else f"{name} {type(content).__name__}"


class RecordMetadata(NamedTuple):
    """Where a record was appended.

    `offset` is -1 if the record is in the log, but a retry came so late that the leader no longer knew its offset.
    `timestamp` is the one that consumers see, as Unix time in seconds. A delayed record gets both when it is due, so
    both are -1.
    """

    topic: str
    partition: int
    offset: int
    timestamp: float

    @property
    def handle(self) -> str:
        """Names a delayed record for `Client.cancel`; empty for other records."""
        return getattr(self, "_handle", "")


class DelayedMetadata(RecordMetadata):
    """Holds the handle outside the tuple, which programs unpack."""

    _handle: str


@dataclass(frozen=True, slots=True)
class AppendedRange:
    """Where consecutive records of one `send_many` were appended.

    They have the offsets `base_offset` to `base_offset + count - 1`. `base_offset` is -1 as in `RecordMetadata`.
    """

    topic: str
    partition: int
    base_offset: int
    count: int


class Offset(NamedTuple):
    """A position to consume from: the next offset, and the leader epoch of the record before it, if known.

    The epoch lets a consumer detect that a recovery has replaced records.
    """

    offset: int
    leader_epoch: int | None = None


class Schedule(NamedTuple):
    """A cron schedule. `next_run` is in UTC."""

    name: str
    topic: str
    partition: int
    cron: str
    zone: str
    next_run: datetime

    @property
    def paused(self) -> bool:
        """Whether `Schedules.pause` has stopped it. `next_run` then applies only if it is resumed."""
        return getattr(self, "_paused", False)

    @property
    def suspended(self) -> bool:
        """Whether it cannot run: its owner was deleted or lacks write on the topic, or a storage limit is reached."""
        return getattr(self, "_suspended", False)

    @property
    def owner(self) -> str | None:
        """The user with whose permissions it runs."""
        return getattr(self, "_owner", None)

    @property
    def last_run(self) -> datetime | None:
        """When it last sent a record, by its rule or through `run`, in UTC."""
        return getattr(self, "_last_run", None)

    @property
    def skip_if_pending(self) -> bool:
        """Whether it skips a run while the previous one is unsettled."""
        return getattr(self, "_skip_if_pending", False)

    @property
    def skipped(self) -> int:
        """How many runs it has skipped for that reason."""
        return getattr(self, "_skipped", 0)


class ListedSchedule(Schedule):
    """Holds the state outside the tuple, which programs unpack."""

    _paused: bool
    _suspended: bool
    _owner: str | None
    _last_run: datetime | None
    _skip_if_pending: bool
    _skipped: int
    _version: int


@dataclass(frozen=True, slots=True)
class DelayedMessage:
    """A message that is not due yet. `handle` is for `Client.cancel`, and `due` is in UTC.

    Key, value and headers are `readable` for its sender and for users who may read the topic; otherwise they are empty.
    """

    handle: str
    topic: str
    partition: int
    due: datetime
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    readable: bool


class UnresolvedMessage(NamedTuple):
    """A half message that a checker is asked about. `id` is the one that `Producer.prepare` gave it."""

    id: str
    topic: str
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]


class Reply[V = Any](NamedTuple):
    """The answer to a `Client.request`. `value` is bytes, None, or what the codec makes of it."""

    value: V
    headers: tuple[tuple[str, bytes | None], ...]
