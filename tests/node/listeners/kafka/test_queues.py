"""A Kafka producer feeds a work queue."""

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.sweep(quick=0)
def test_a_worker_gets_kafka_records_by_priority(cluster):
    topic = cluster.topic()
    cluster.send(topic, [b"low", {"value": b"high", "headers": {"ql-priority": "1"}}])
    cluster.native.queues.create(topic, topic=topic, priorities=1, dead_letters=None)
    with cluster.native.worker(topic, prefetch=2) as worker:
        assert [next(worker).value, next(worker).value] == [b"high", b"low"]
