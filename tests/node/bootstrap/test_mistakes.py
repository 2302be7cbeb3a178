"""What goes wrong when machines are set up by hand has a message of its own."""

import pytest

from tests.harness.cluster import MakeCluster
from tests.harness.programs import quorumlog
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

AHEAD = """
import runpy, time
real = time.time_ns
time.time_ns = lambda: real() + 310 * 10**9
runpy.run_module("quorumlog.node", run_name="__main__")
"""


@pytest.mark.sweep(quick=0)
def test_a_clock_that_is_minutes_ahead_and_a_second_node_of_one_id(make_cluster: MakeCluster) -> None:
    cluster, twin = make_cluster(nodes=2), make_cluster(nodes=2).node(2)
    cluster.processes[1] = make_cluster(nodes=2, program=("-c", AHEAD)).node(2)
    twin.start()
    first, ahead = cluster.up().processes

    def told() -> list[str]:
        status = ahead.status()
        return [f"{one.message}; {one.fix}" for one in (status.findings if status else ()) if "clock" in one.message]

    assert until(told, "the clock is told of")[0].startswith(
        "its clock is 5 minutes ahead of the others; synchronize the clocks"
    )
    twin.until_waiting()
    *_, message, hint = quorumlog("cluster", "add", twin.peer_address, node=first, code=1)
    assert f"{twin.peer_address} has node_id 2, but a member with that id is running at {ahead.peer_address}" in message
    assert hint == "hint: give every node a unique node_id"


def test_a_founding_without_a_first_election_is_not_called_failed(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(nodes=2, settings={"tick_seconds": 10})
    cluster.start()
    for node in cluster.processes:
        node.until_waiting()
    named = [f"--node={node.node_id}={node.peer_address}" for node in cluster.processes]
    *_, message, hint = quorumlog("cluster", "init", "--timeout", "3", *named, node=cluster.node(1), code=1)
    assert "is initialized, but has no leader yet" in message
    assert hint == "hint: see quorumlog doctor"
