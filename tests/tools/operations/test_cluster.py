"""How a move is shown."""

from dataclasses import replace

import pytest

from quorumlog.descriptions import MovingPartition
from quorumlog.tools.operations.cluster import move_state

UNSTARTED = MovingPartition("t", 0, replicas=(1, 2, 3), leaving=(), replicas_wanted=3, settled=True)
UNDER_WAY = replace(UNSTARTED, replicas=(1, 2, 4), leaving=(3,), settled=False)


@pytest.mark.parametrize(
    ("move", "staying", "silent", "first_word", "is_blocked"),
    [
        (UNSTARTED, {1, 2, 4}, set(), "queued", False),
        (UNSTARTED, {1, 2, 4, 5}, {3, 5}, "queued", False),
        (UNSTARTED, {1, 2}, set(), "needs", True),
        (UNSTARTED, {1, 2, 4}, {4}, "waits", True),
        (UNDER_WAY, {1, 2, 4}, {3}, "moving", False),
        (UNDER_WAY, {1, 2, 4, 5}, {4}, "waits", True),
        (replace(UNDER_WAY, paused_on=(4,)), {1, 2, 4}, set(), "paused", True),
    ],
)
def test_only_a_move_that_cannot_go_on_is_a_warning(move, staying, silent, first_word, is_blocked):
    state = move_state(move, staying=staying, silent=silent)
    assert (state.text.split()[0], state.is_blocked) == (first_word, is_blocked)
