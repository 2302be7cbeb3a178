"""A deleted topic's space comes back, also if the node is killed meanwhile, and an operator sees what is left."""

import os
from contextlib import suppress

import pytest

import quorumlog
from tests.harness.collector import Scrape
from tests.harness.ports import free_ports
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TOPICS = [f"service-{number}" for number in range(4)]
RECORDS = 100
RECORD_BYTES = 100_000
TOPIC_BYTES = RECORDS * RECORD_BYTES


def blob_bytes(node):
    """The size of the node's blob files. It counts again if one is deleted meanwhile."""
    while True:
        with suppress(FileNotFoundError):
            return sum(file.stat().st_size for file in (node.data / "db").glob("*.blob"))


@pytest.mark.sweep(quick=0)
def test_a_deleted_topic_is_freed_despite_a_kill(make_cluster):
    cluster = make_cluster(nodes=1)
    (node,) = cluster.processes
    http_address = f"127.0.0.1:{free_ports(1)[0]}"
    node.configure(http_address=http_address)
    cluster.up()
    values = [os.urandom(RECORD_BYTES) for _ in range(RECORDS)]
    for topic in (*TOPICS, "small"):
        cluster.create_topic(topic, replicas=1)
    with quorumlog.connect(cluster.bootstrap) as client, client.producer() as producer:
        producer.send_many("small", values[:20])
        for value in values:
            for topic in TOPICS:
                producer.send(topic, value)
            producer.flush()
    assert node.stop() == 0  # which flushes
    node.start()
    cluster.until_ready()

    with quorumlog.connect(cluster.bootstrap) as client:

        def reclaimable_bytes():
            return client.cluster.status().nodes[0].storage.reclaimable_bytes

        client.topics.delete("small")  # too little to be worth copying for
        until(lambda: reclaimable_bytes() == pytest.approx(20 * RECORD_BYTES, rel=0.1), "status shows it")
        assert Scrape(http_address).sum("quorumlog_disk_reclaimable_bytes") > 18 * RECORD_BYTES
        client.topics.delete(TOPICS[1])
        until(lambda: "DISK_RECLAIMABLE" in [one.code for one in node.status().findings], "doctor tells of it")
    node.kill()
    node.start()
    cluster.until_ready()
    until(lambda: blob_bytes(node) < 3.1 * TOPIC_BYTES, "the space is free")  # three topics are left
    until(lambda: not node.status().findings, "doctor has no more to say")
    for topic in (TOPICS[0], *TOPICS[2:]):
        assert [record.value for record in node.read(topic, 0, RECORDS)] == values
