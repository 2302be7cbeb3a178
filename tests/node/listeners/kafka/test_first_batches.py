"""Where a producer that a partition does not know may begin."""

import random

import pytest

from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.node.listeners.kafka.produce.first_batches import FirstBatches, Writer
from quorumlog.proto.batch import SEQUENCES, header_for

pytestmark = pytest.mark.processes

WRITER = Writer(None, "t", 0, 7, 0)


def test_the_earliest_batch_is_appended_first_whichever_nodes_the_first_attempts_reach():
    for seed in range(300):
        rng, nodes, appended = random.Random(seed), [FirstBatches() for _ in range(3)], []
        first = rng.choice([0, 9, SEQUENCES - 6])
        attempts = [(rng.choice(nodes), first + number) for number in range(5)]
        for now in range(100):
            leading = [(node, one, node.on_batch(WRITER, one), rng.random() < 0.6) for node, one in attempts]
            if appended := [one for _, one, may_start, leads in leading if may_start and leads]:
                break
            for node, one, _, leads in leading:
                if leads:
                    assert node.on_unknown(WRITER, one, now, may_have_written=True)
            node = rng.choice(nodes)
            attempts = [(node, first + number) for number in range(rng.randint(1, 5))]
        assert appended[0] == first, seed


def test_a_batch_that_the_client_may_split_is_not_skipped_at_once():
    node = FirstBatches()
    node.on_first_refused(WRITER, header_for(4, first_timestamp_ms=1), Code.MESSAGE_TOO_LARGE, 0)
    assert not node.on_batch(WRITER, 4)
    assert not node.on_unknown(WRITER._replace(principal="other"), 4, 0, may_have_written=False)
    assert node.on_unknown(WRITER, 4, 0, may_have_written=False)
    assert node.on_batch(WRITER, 4)
