"""A Kafka producer feeds a work queue."""

import pytest

from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.node.metadata.key_placement import PARTITIONERS
from quorumlog.proto.client_pb2 import KeyPlacement
from tests.node.listeners.kafka.cluster import WAIT, fresh

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.sweep(quick=0)
def test_a_worker_gets_kafka_records_by_priority(cluster):
    topic = cluster.topic()
    cluster.send(topic, [b"low", {"value": b"high", "headers": {"ql-priority": "1"}}])
    cluster.native.queues.create(topic, topic=topic, priorities=1, dead_letters=None)
    with cluster.native.worker(topic, prefetch=2) as worker:
        assert [next(worker).value, next(worker).value] == [b"high", b"low"]


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("idempotent", [True, False])
@pytest.mark.parametrize(("partitioner", "known"), [("consistent", KeyPlacement.CRC32), ("fnv1a", KeyPlacement.FNV1A)])
def test_a_queue_that_is_ordered_by_key_takes_one_partitioner_and_refuses_a_rival(
    cluster, partitioner, known, idempotent
):
    def send(keys, partitioner):
        producer = cluster.producer(partitioner=partitioner, enable_idempotence=idempotent, batch_num_messages=5)
        producer.list_topics(name, WAIT)
        reports = []
        for key in keys:
            producer.produce(name, b"", key=key, on_delivery=lambda _, message: reports.append(message))
        assert producer.flush(WAIT) == 0
        return reports

    name = fresh()
    cluster.native.queues.create(name, partitions=3, ordered_by="key", dead_letters=None)
    keys = [b"account-%d" % number for number in range(40)]
    for message in send(keys * 2, partitioner):
        assert message.error() is None
        assert message.partition() == PARTITIONERS[known](message.key(), 3)
    moved = [key for key in keys if PARTITIONERS[known](key, 3) != PARTITIONERS[KeyPlacement.MURMUR2](key, 3)]
    assert {message.error().code() for message in send(moved, "murmur2")} == {Code.POLICY_VIOLATION}
