"""Reading from replicas that do not lead."""

import pytest

import quorumlog
from quorumlog.proto import client_pb2 as pb
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

RECORDS = 200


def test_the_last_replica_of_three_still_serves_what_it_has(own_cluster: Cluster) -> None:
    """Without a majority nobody leads, so only a replica can have answered."""
    own_cluster.create_topic("orders")
    with quorumlog.connect(own_cluster.bootstrap) as client, client.producer() as producer:
        producer.send_many("orders", [b"%d" % number for number in range(RECORDS)])
    leader = own_cluster.leader_process("orders")
    last = next(node for node in own_cluster.processes if node is not leader)

    def knows_everything() -> pb.ReplicaStatus | None:
        replica = last.replica("orders", 0)
        return replica if replica is not None and replica.high_watermark == RECORDS else None

    until(knows_everything, "the follower knows that everything is committed")
    for node in own_cluster.processes:
        if node is not last:
            node.kill()
    with (
        quorumlog.connect(own_cluster.bootstrap) as client,
        client.consumer(partitions={"orders": {0: 0}}, stop=RECORDS, any_replica=True) as consumer,
    ):
        assert [record.value for record in consumer] == [b"%d" % number for number in range(RECORDS)]
