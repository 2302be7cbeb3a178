"""What the target of moves remembers, so that it stores each letter once. `queues/moves.py` is the source's side."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from quorumlog.node.util.range_set import RangeSet
from quorumlog.proto.internal_pb2 import MovedLetters

SOURCES_MAX: Final = 10_000
RANGES_MAX: Final = 65_536
"""Beyond these limits the oldest are forgotten. That can cause a second copy, but no loss."""

NO_QUEUE: Final = 0
"""The `queue_id` of a source that is no queue, and is not forgotten with one."""

SourceKey = tuple[int, int, bytes]
"""The fields `queue_id`, `source` and `via` of `MovedLetters`."""


def key_of(letters: MovedLetters) -> SourceKey:
    return letters.queue_id, letters.source, letters.via


class MoveReceipts:
    """The move numbers to refuse, by source: those stored here, and those that the source will never send again.

    The latter fill the gaps that letters for other targets leave, so a source usually takes one range.
    """

    def __init__(self, stored: Iterable[MovedLetters] = ()) -> None:
        self.by_source: dict[SourceKey, RangeSet] = {}
        """The source that was heard from last is last."""
        self.add(stored)

    def add(self, moves: Iterable[MovedLetters]) -> None:
        """These letters are stored."""
        for letters in moves:
            known = self.by_source.pop(key := key_of(letters), None) or RangeSet()
            known.update(RangeSet.decode(letters.finished))
            known.update(RangeSet.decode(letters.numbers))
            known.keep_ends(RANGES_MAX)
            self.by_source[key] = known
            if len(self.by_source) > SOURCES_MAX:
                del self.by_source[next(iter(self.by_source))]

    def repeats(self, moves: Iterable[MovedLetters]) -> list[MovedLetters]:
        """Those of the letters that must not be stored again."""
        found = []
        for letters in moves:
            known = self.by_source.get(key := key_of(letters)) or RangeSet()
            if both := RangeSet(part for run in RangeSet.decode(letters.numbers) for part in known.within(*run)):
                found.append(letters_of(key, both))
        return found

    def forget(self, queue_ids: Container[int]) -> None:
        """These sources were deleted."""
        self.by_source = {key: known for key, known in self.by_source.items() if key[0] not in queue_ids}

    def stored(self) -> list[MovedLetters]:
        return [letters_of(key, known) for key, known in self.by_source.items()]


def letters_of(key: SourceKey, numbers: RangeSet, finished: bytes = b"") -> MovedLetters:
    return MovedLetters(queue_id=key[0], source=key[1], via=key[2], numbers=numbers.encode(), finished=finished)
