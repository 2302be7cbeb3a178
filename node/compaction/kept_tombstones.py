"""Finds the expired tombstones that must stay, because they hide an older value of their key in another partition.

A key gets into several partitions when partitions are added, or when producers use different partitioners. Its earlier
value stays where it is, and would count again once a later tombstone was gone.
"""

from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import BatchLimits, offsets_of, open_batch
from quorumlog.proto.rows import KEYS_MAX

KEPT_MAX: Final = 10_000
"""Their offsets are in every snapshot. Once a partition keeps about this many, its later tombstones do not expire."""
QUESTION_BYTES: Final = 256 << 10


@dataclass(slots=True)
class KeyQuestion:
    """Which of these keys have a value in another partition? The pass's driver answers before the next step."""

    keys: list[bytes] = field(default_factory=list)
    offsets: list[int] = field(default_factory=list)
    """Of each key's tombstone, ascending."""
    size_bytes: int = 0
    with_values: set[bytes] | None = None
    """The answer; None if a partition has not given one."""


class CheckedTombstones(NamedTuple):
    """What `find_kept` has found."""

    below: int
    """The tombstones below this offset were checked."""
    kept: list[int]
    """The offsets of those among them that must stay."""
    removable: int
    """The number of the others."""


def find_kept(
    batches: Iterable[pb.RecordBatch | None], below: int, limits: BatchLimits
) -> Generator[KeyQuestion | None, None, CheckedTombstones]:
    """Check the tombstones before the offset `below`. Yields None between steps."""
    kept: list[int] = []
    count = 0
    for question in _questions(batches, below, limits):
        if question is not None and len(kept) >= KEPT_MAX:
            below = question.offsets[0]
            break
        yield question
        if question is not None:
            if question.with_values is None:
                below = question.offsets[0]
                break
            count += len(question.keys)
            tombstones = zip(question.keys, question.offsets, strict=True)
            kept += [offset for key, offset in tombstones if key in question.with_values]
    return CheckedTombstones(below, kept, count - len(kept))


def _questions(
    batches: Iterable[pb.RecordBatch | None], below: int, limits: BatchLimits
) -> Iterator[KeyQuestion | None]:
    question = KeyQuestion()
    for batch in batches:
        if batch is None:
            yield None
            continue
        if batch.base_offset >= below:
            break
        records = open_batch(batch, limits)
        for key, value, offset in zip(records.keys, records.values, offsets_of(batch, limits), strict=True):
            if value is None and key is not None and offset < below:
                question.keys.append(key)
                question.offsets.append(offset)
                question.size_bytes += len(key)
                if len(question.keys) == KEYS_MAX or question.size_bytes >= QUESTION_BYTES:
                    yield question
                    question = KeyQuestion()
    if question.keys:
        yield question
