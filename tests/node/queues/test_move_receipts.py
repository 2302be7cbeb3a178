"""The numbers of moves, at their source and their target.

A queue numbers each *letter* that it moves elsewhere, such as a dead letter, so that the target can refuse a repeat.
"""

import random

from hypothesis import example, given
from hypothesis import strategies as st

from quorumlog.node.queues.log import MemoryLog
from quorumlog.node.queues.moves import Moves, describe
from quorumlog.node.queues.replicated.move_receipts import MoveReceipts
from quorumlog.node.queues.replicated.state import QueueState
from quorumlog.node.util.range_set import RangeSet
from quorumlog.proto.internal_pb2 import QueueUpdate

QUEUE_ID = 1
RANGES = st.tuples(st.integers(0, 30), st.integers(0, 30))


def numbers_in(ranges):
    return {number for start, stop in ranges for number in range(start, stop)}


@given(st.lists(RANGES), RANGES, st.binary(max_size=100))
@example([(5, 9)], (5, 5), b"")
def test_a_range_set_behaves_like_a_set(ranges, window, garbage):
    decoded = RangeSet.decode(RangeSet(ranges).encode())
    expected = numbers_in(ranges)
    assert {number for number in range(31) if number in decoded} == numbers_in(decoded) == expected
    assert list(RangeSet.of(expected)) == list(decoded)
    assert len(decoded) == sum(number - 1 not in expected for number in expected)  # it counts ranges
    assert numbers_in(decoded.within(*window)) == expected & numbers_in([window])
    assert all(start < stop for start, stop in RangeSet.decode(garbage))


def commit(moves, log):
    """Commit the moves that have begun or ended since the last call."""
    update = QueueUpdate()
    on_committed = moves.write_changes(update)
    log.commit(update, on_committed or (lambda: None))


def test_a_stuck_letter_and_letters_for_other_targets_do_not_grow_a_targets_state():
    log = MemoryLog()
    rng = random.Random(1)
    target = MoveReceipts()
    moves = Moves(QUEUE_ID, log.state, log, rng)
    moves.begin(0)  # the stuck letter: its move never ends
    for offset in range(1, 400):
        moves.begin(offset)
        commit(moves, log)
        if offset % 2:  # the others go to other targets
            letters = describe([moves.id_of(offset)])
            assert not target.repeats(letters)
            target.add(letters)
            assert target.repeats(letters)
        moves.end(offset)
        if offset % 50 == 0:  # a new leader, from a snapshot
            commit(moves, log)
            stored = log.state.stored()
            log.state = QueueState(QUEUE_ID, start_offset=0)
            log.term += 1
            log.state.apply(stored)
            log.state.open[0] = b""  # the stuck letter is still unsettled
            moves = Moves(QUEUE_ID, log.state, log, rng)
    assert [len(ranges) for ranges in target.by_source.values()] == [2]
    assert not target.repeats(describe([moves.id_of(0)]))


def test_a_restored_queue_with_the_same_id_is_another_source():
    rng = random.Random(1)
    target = MoveReceipts()
    for log in (MemoryLog(), MemoryLog()):
        moves = Moves(QUEUE_ID, log.state, log, rng)
        moves.begin(0)
        commit(moves, log)
        letters = describe([moves.id_of(0)])
        assert not target.repeats(letters)
        target.add(letters)
