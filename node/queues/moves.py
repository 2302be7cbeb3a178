"""Numbers the letters that a queue moves, so that their targets recognize one that a later leader sends again.

A letter gets its number in the update that marks it, and is sent only after that update's commit. A number begins with
the leader's term. So a partition that an unsafe recovery has set back uses none a second time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from hashlib import blake2b
from heapq import nlargest
from random import Random
from typing import Final, NamedTuple, Protocol

from quorumlog.node.queues.log import QueueLog
from quorumlog.node.queues.replicated.move_receipts import MoveReceipts, SourceKey, key_of, letters_of
from quorumlog.node.queues.replicated.state import SERIAL_BITS, QueueState, add_moves
from quorumlog.node.util.range_set import RangeSet
from quorumlog.proto.internal_pb2 import MovedLetters, QueueUpdate

RANGES_SENT: Final = 8
RANGES_SEARCHED: Final = 1024
"""With its letters, a source sends the longest of its latest ranges of finished numbers."""
_NOT_YET: Final = -1


class Moves:
    """The leader's view of the moves out of one queue partition."""

    def __init__(self, queue_id: int, state: QueueState, log: QueueLog, rng: Random) -> None:
        self.source = queue_id, state.move_source
        self.numbers = dict(state.moves)
        """By offset, the letters whose move has begun and not ended."""
        self._state = state
        self._log = log
        self._rng = rng
        self._next = max(state.next_move, log.term << SERIAL_BITS)
        self._begun: dict[int, None] = {}
        self._ended: dict[int, int] = {}
        self._unopened = state.moves.keys() - state.open.keys()
        """A redrive of selected letters leaves them in their backlog, where many things can end them unnoticed."""
        self._unsent: set[int] = set()
        """The letters of the current redrive step that no earlier one has sent."""
        self._ahead: set[int] = set()
        """The offsets that have a number only because the next redrive step may send them."""
        self._held: dict[int, bool] = {}
        """The numbers that a redrive is sending, and whether each has ended meanwhile."""
        unfinished = sorted(state.moves.values())
        self._finished = RangeSet(zip([0, *(one + 1 for one in unfinished)], [*unfinished, self._next], strict=True))
        """The numbers that no leader will send again."""
        self._summary: bytes | None = None

    def begin(self, offset: int) -> None:
        """Give a letter a new number with the next update."""
        if self._log.numbers_moves:
            if offset in self.numbers:
                self.end(offset)
            self.numbers[offset], self._begun[offset] = _NOT_YET, None

    def end(self, offset: int) -> None:
        """The letter has left the queue, or has started a new life in it."""
        self._begun.pop(offset, None)
        self._unopened.discard(offset)
        self._unsent.discard(offset)
        self._ahead.discard(offset)
        if (number := self.numbers.pop(offset, _NOT_YET)) != _NOT_YET:
            self._ended[offset] = number

    def id_of(self, offset: int) -> MoveId | None:
        """None if the move began below feature level 12, or before an unsafe recovery.

        The entries that a recovery has dropped may have finished the number without moving the letter.
        """
        number = self.numbers.get(offset, _NOT_YET)
        return MoveId(self, number) if number != _NOT_YET and self._log.continues(number >> SERIAL_BITS) else None

    def begin_redrive(self, offsets: Collection[int]) -> bool:
        """Number the letters of a step. Returns whether their numbers still need a commit.

        A letter keeps the number of an earlier redrive, which may have arrived.
        """
        self._unsent = self._ahead.intersection(offsets)
        self._ahead -= self._unsent
        new = [offset for offset in offsets if offset not in self._unsent and self.id_of(offset) is None]
        for offset in new:
            self.begin(offset)
        self._unsent |= self.numbers.keys() & new
        self._unopened |= self._unsent
        return list(map(self.numbers.get, offsets)) != list(map(self._state.moves.get, offsets))

    def number_ahead(self, offsets: Collection[int]) -> None:
        """Number what the next redrive step is likely to send, to save it a commit. None of them may be open."""
        for offset in sorted(self._ahead.difference(offsets)):
            self.end(offset)
        if self._log.numbers_moves:
            new = [offset for offset in offsets if offset not in self.numbers]
            self.numbers.update(dict.fromkeys(new, _NOT_YET))
            self._begun.update(dict.fromkeys(new))
            self._ahead.update(new)
            self._unopened.update(new)

    def hold(self, offset: int) -> MoveId | None:
        """Like `id_of`. Until `let_go`, targets accept the number even if the letter expires or is purged."""
        if (move := self.id_of(offset)) is not None:
            self._held[move.number] = False
        return move

    def on_refused(self, offset: int) -> None:
        """The target has not stored the letter. Unless an earlier redrive has sent it, it needs no number."""
        if offset in self._unsent:
            self.end(offset)

    def let_go(self) -> None:
        """The redrive has all its answers."""
        held, self._held, self._unsent = self._held, {}, set()
        self._finish([number for number, ended in held.items() if ended])

    def write_changes(self, update: QueueUpdate) -> Callable[[], None] | None:
        """Move what has changed into an update. Returns what to run after its commit."""
        if self._unopened:
            floor = self._state.floor()
            for offset in sorted(one for one in self._unopened if one < floor and one not in self._begun):
                self.end(offset)
        if self._begun:
            if not self.source[1]:
                update.move_source = self._rng.randrange(1, 1 << 64)
                self.source = self.source[0], update.move_source
            self.numbers.update(zip(self._begun, range(self._next, self._next + len(self._begun)), strict=True))
            add_moves(update, self._next, self._begun)
            self._next += len(self._begun)
            self._begun = {}
        if not self._ended:
            return None
        ended, self._ended = self._ended, {}
        update.moves_ended.extend(ended)
        return partial(self._finish, ended.values())

    def _finish(self, numbers: Collection[int]) -> None:
        self._held.update(dict.fromkeys(self._held.keys() & numbers, True))
        self._finished.update(RangeSet.of(set(numbers).difference(self._held)))
        self._summary = None

    def finished(self) -> bytes:
        """Some of the finished numbers, encoded: those before the first unfinished one, and long ranges after it."""
        if self._summary is None:
            ranges = list(self._finished.ends(RANGES_SEARCHED))
            longest = nlargest(RANGES_SENT, ranges[1:], key=lambda one: one[1] - one[0])
            self._summary = RangeSet(ranges[:1] + longest).encode()
        return self._summary


class Reopenings:
    """The leader's view of `QueueState.reopened`: the redriven letters whose originals it has made ready again."""

    def __init__(self, state: QueueState) -> None:
        self._known = MoveReceipts(state.reopened.stored())
        self._new: list[MovedLetters] = []

    def has(self, letters: MovedLetters, number: int) -> bool:
        return number in self._known.by_source.get(key_of(letters), ())

    def add(self, letters: MovedLetters, numbers: RangeSet) -> None:
        """These of the letters have arrived."""
        self._new.append(letters_of(key_of(letters), numbers, letters.finished))
        self._known.add(self._new[-1:])

    def write_changes(self, update: QueueUpdate) -> None:
        """The update must have the rows of the reopened messages, or a new leader would never deliver them."""
        if self._new:
            update.reopened.extend(self._new)
            self._new = []


class MoveSource(Protocol):
    """What a target learns of the sender; see `Moves`."""

    source: tuple[int, int]

    def finished(self) -> bytes: ...


class MoveId(NamedTuple):
    """The identity of one letter on its way."""

    moves: MoveSource
    number: int
    via: bytes = b""

    @property
    def key(self) -> SourceKey:
        return *self.moves.source, self.via

    def encode(self) -> bytes:
        """A `MovedLetters` with only this one."""
        return letters_of(self.key, RangeSet.of([self.number]), self.moves.finished()).SerializeToString()

    def onward(self, full: bytes | str) -> MoveId:
        """The identity of the dead letter that a full target makes of this one. Both may reach the same queue."""
        name = full.encode(errors="surrogatepass") if isinstance(full, str) else full
        return self._replace(via=blake2b(self.via + name, digest_size=8).digest())


def describe(ids: Iterable[MoveId]) -> list[MovedLetters]:
    """What a target needs to know of these letters."""
    by_source: dict[tuple[MoveSource, bytes], list[int]] = {}
    for moves, number, via in ids:
        by_source.setdefault((moves, via), []).append(number)
    return [
        letters_of((*moves.source, via), RangeSet.of(numbers), moves.finished())
        for (moves, via), numbers in by_source.items()
    ]
