"""What producers get back and consumers get: plain, small values."""

from dataclasses import dataclass
from types import GenericAlias
from typing import TYPE_CHECKING, Generic, NamedTuple

# The types of values and keys. Defaults need Python 3.13 at run time, so only type checkers see them.
if TYPE_CHECKING:
    from typing_extensions import TypeVar

    V = TypeVar("V", default=bytes)
    K = TypeVar("K", default=bytes)
    SentV = TypeVar("SentV", default=bytes | str)
    SentK = TypeVar("SentK", default=bytes | str)
else:
    from typing import TypeVar

    V, K, SentV, SentK = map(TypeVar, ("V", "K", "SentV", "SentK"))


class Typed(Generic[V, K]):
    """Base of classes that are generic in value and key, where the key may be left out: `Consumer[Order]`."""

    def __class_getitem__(cls, types: object) -> GenericAlias:
        return GenericAlias(cls, types)


class TopicPartition(NamedTuple):
    """One partition of one topic."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}[{self.partition}]"


class Record(NamedTuple, Generic[V, K]):
    """One record as it was read.

    A named tuple, because it is made hundreds of thousands of times a second and `tuple.__new__` needs no Python frame.

    `timestamp` is seconds since 1970-01-01 UTC with a resolution of a millisecond. `value` None is a tombstone.
    `headers` keeps the order and the repetitions of what was sent. `leader_epoch` is the leadership period the record
    was appended in.
    """

    topic: str
    partition: int
    offset: int
    timestamp: float
    key: K | None
    value: V | None
    headers: tuple[tuple[str, bytes | None], ...]
    leader_epoch: int

    def __repr__(self) -> str:
        key, value = _summary("key", self.key), _summary("value", self.value)
        return f"Record({self.topic}[{self.partition}]@{self.offset}, {key}, {value}, {len(self.headers)} headers)"


if not TYPE_CHECKING:  # as in `Typed`, which a named tuple cannot inherit
    Record.__class_getitem__ = classmethod(GenericAlias)


def _summary(name: str, content: object) -> str:
    if content is None:
        return f"no {name}"
    return f"{name} {len(content)} B" if isinstance(content, bytes) else f"{name} {type(content).__name__}"


class RecordMetadata(NamedTuple):
    """Where a record was appended.

    `offset` is -1 where the record is certainly in the log but its offset is no longer known: a retry came so late
    that the leader remembered only that it had the batch. `timestamp` is what readers are told, in seconds since
    1970-01-01 UTC.
    """

    topic: str
    partition: int
    offset: int
    timestamp: float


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
    """A position to consume from.

    The next offset, and the leader epoch of the record before it where one was consumed, or else the one that a node
    has told with the offset.
    """

    offset: int
    leader_epoch: int | None = None
