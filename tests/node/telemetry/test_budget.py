"""How much of its time a node gives to traces."""

import pytest

from quorumlog.node.clock import ManualClock
from quorumlog.node.telemetry.budget import SAVED_SECONDS_MAX, SHARE, Budget


def test_work_without_end_gets_its_share_and_what_was_saved_however_long_the_calm_before() -> None:
    clock = ManualClock()
    budget = Budget(clock)
    clock.advance(86_400)
    worked_ms = 0
    for _ in range(100_000):
        if budget.used_up:
            clock.advance(0.001)
        else:
            with budget:
                clock.advance(0.001)
            worked_ms += 1
    assert worked_ms / 1000 == pytest.approx(100 * SHARE + SAVED_SECONDS_MAX, abs=0.005)
