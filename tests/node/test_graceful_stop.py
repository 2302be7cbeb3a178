"""SIGTERM: a node hands its leaderships over first, so that clients see no error and hardly a pause."""

import signal

import pytest

from tests.harness.cluster import Cluster
from tests.harness.stream import Stream, check_everywhere

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PARTITIONS = 6
SOME = 50


@pytest.mark.sweep(quick=0)
def test_stopping_node_hands_over_and_producing_goes_on(shared: Cluster) -> None:
    shared.create_topic("rolling", PARTITIONS)
    with Stream(shared, "rolling", PARTITIONS) as stream:
        for node in shared.processes:  # a rolling restart
            stream.until_more(SOME)
            assert node.stop() == 0
            stream.until_more(SOME)
            node.start()
            shared.until_ready()
        stream.until_more(SOME)
    print(f"longest stall of a partition {stream.longest_stall_seconds:.2f} s")
    check_everywhere(shared, "rolling", PARTITIONS, stream.acks)
    for node in shared.processes:
        assert "ERROR" not in node.output()
        assert "Traceback" not in node.output()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.sweep(quick=1)
def test_all_nodes_stopped_at_once_end_in_order(shared: Cluster, number: signal.Signals) -> None:
    topic = f"together-{number.name}"
    shared.create_topic(topic, PARTITIONS)
    with Stream(shared, topic, PARTITIONS) as stream:
        stream.until_more(SOME)
        for node in shared.processes:
            node.signal(number)
        assert [node.wait() for node in shared.processes] == [0, 0, 0]
        shared.start()
        shared.until_ready()
        stream.until_more(SOME)
    check_everywhere(shared, topic, PARTITIONS, stream.acks)
    for node in shared.processes:
        assert "Traceback" not in node.output()
