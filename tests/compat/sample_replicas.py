"""A small sample whose commands apply differently at different levels: `early|middle|late LEVEL BOOTSTRAP`.

record.py runs the steps with a release's client, and has nodes take snapshots between them.
"""

import sys

import quorumlog
from tests.compat.sample_part import FOREVER
from tests.harness.waiting import until

TOPIC = "orders"
PARTITIONS = 2
STEPS = ("early", "middle", "late")
REMOVED_NODE = 4


def remove_node(client):
    def is_removed():
        try:
            client.cluster.remove(REMOVED_NODE)
        except quorumlog.QuorumlogError:  # it still has replicas
            return False
        return True

    client.cluster.drain(REMOVED_NODE)
    until(is_removed, "the node is removed", 0.5, seconds=80)


def write(step, level, bootstrap):
    with quorumlog.connect(bootstrap) as client:
        if step == "early":
            codec = {"compression.type": "gzip"} if level > 1 else {}
            client.topics.create(TOPIC, partitions=PARTITIONS, configs=FOREVER | codec)
        if step == "middle":
            # Only from level 10 on does this record that the topic had a codec.
            client.topics.alter(TOPIC, set={"max.message.bytes": "500000"})
            # Only from level 7 on is the id of a removed node kept.
            remove_node(client)
        if step == "late":
            client.topics.create("late", partitions=1, replicas=1, configs=FOREVER)
        with client.producer() as producer:
            for partition in range(PARTITIONS):
                producer.send(TOPIC, step.encode(), partition=partition)
        client.groups.reset("readers", TOPIC, to={0: STEPS.index(step)})


def check(client):
    with client.consumer(TOPIC, start="earliest", stop="latest") as consumer:
        records = sorted((record.partition, record.offset, record.value.decode()) for record in consumer)
    assert records == [(partition, *step) for partition in range(PARTITIONS) for step in enumerate(STEPS)]
    assert {topic.name for topic in client.topics.list()} == {TOPIC, "late"}
    assert client.topics.describe(TOPIC).configs["max.message.bytes"] == "500000"
    assert {one.partition: one.offset for one in client.groups.describe("readers").offsets}[0] == 2


if __name__ == "__main__":
    write(sys.argv[1], int(sys.argv[2]), sys.argv[3])
