"""Bounds on what one record or job costs the cluster. `make bench` prints the counts."""

import pytest

from dev.bench.costs import TRAFFIC, costs

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

BOUNDS = {
    "100 records/s, 1 partition": {"entries": 1, "messages": 4.2, "syncs": 3.05},
    "20 records/s, 100 partitions": {"entries": 1, "messages": 6.2, "syncs": 3.05},
    "40 jobs/s, 1 partition": {"entries": 1.2, "messages": 5, "syncs": 3.6},
    "20 jobs/s, 100 partitions": {"entries": 2.25, "messages": 12.5, "syncs": 4.6},
}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("traffic", BOUNDS)
def test_single_messages_cause_little_work_that_nobody_waits_for(traffic):
    found = costs(*TRAFFIC[traffic])
    for name, bound in BOUNDS[traffic].items():
        assert 0 < found[name] <= bound, name
