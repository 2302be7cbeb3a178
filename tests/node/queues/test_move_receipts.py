"""The numbers of moves, at their source and their target."""

import random

from hypothesis import example, given
from hypothesis import strategies as st

from quorumlog.node.queues.log import MemoryLog
from quorumlog.node.queues.moves import Moves, describe
from quorumlog.node.queues.replicated.move_receipts import MoveReceipts
from quorumlog.node.queues.replicated.state import QueueState
from quorumlog.node.util.range_set import RangeSet
from quorumlog.proto.internal_pb2 import QueueUpdate

RANGES = st.tuples(st.integers(0, 30), st.integers(0, 30))


def numbers_in(ranges):
    return {number for start, stop in ranges for number in range(start, stop)}


@given(st.lists(RANGES), RANGES, st.binary(max_size=100))
@example([(5, 9)], (5, 5), b"")
def test_a_range_set_behaves_like_a_set(ranges, window, garbage):
    some, expected = RangeSet.decode(RangeSet(ranges).encode()), numbers_in(ranges)
    assert {number for number in range(31) if number in some} == numbers_in(some) == expected
    assert list(RangeSet.of(expected)) == list(some)
    assert len(some) == sum(number - 1 not in expected for number in expected)
    assert numbers_in(some.within(*window)) == expected & numbers_in([window])
    assert all(start < stop for start, stop in RangeSet.decode(garbage))


def commit(moves, log):
    then = moves.write_changes(update := QueueUpdate())
    log.commit(update, then or (lambda: None))


def test_a_stuck_letter_and_letters_for_other_targets_do_not_grow_a_targets_state():
    log, rng, target = MemoryLog(), random.Random(1), MoveReceipts()
    moves = Moves(1, log.state, log, rng)
    moves.begin(0)
    for offset in range(1, 400):
        moves.begin(offset)
        commit(moves, log)
        if offset % 2:
            letters = describe([moves.id_of(offset)])
            assert not target.repeats(letters)
            target.add(letters)
            assert target.repeats(letters)
        moves.end(offset)
        if offset % 50 == 0:  # a new leader, from a snapshot
            commit(moves, log)
            stored, log.state, log.term = log.state.stored(), QueueState(1, 0), log.term + 1
            log.state.apply(stored)
            log.state.open[0] = b""
            moves = Moves(1, log.state, log, rng)
    assert [len(ranges) for ranges in target.by_source.values()] == [2]
    assert not target.repeats(describe([moves.id_of(0)]))


def test_a_restored_queue_with_the_same_id_is_another_source():
    rng, target = random.Random(1), MoveReceipts()
    for log in (MemoryLog(), MemoryLog()):
        (moves := Moves(1, log.state, log, rng)).begin(0)
        commit(moves, log)
        letters = describe([moves.id_of(0)])
        assert not target.repeats(letters)
        target.add(letters)
