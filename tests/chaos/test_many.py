"""Groups that sleep cost nothing: what passes between two nodes does not grow with them."""

import pytest

from quorumlog.chaos.sim.many import measure

pytestmark = pytest.mark.slow


def test_idle_messages_stay_the_same_with_ten_times_the_groups() -> None:
    few, many, failover, degraded = measure(5, 60, print)
    assert (few.groups, many.groups) == (6, 60)
    assert few.packets == many.packets
    assert few.messages == many.messages == 0.0
    assert failover.messages > degraded.messages > 0
