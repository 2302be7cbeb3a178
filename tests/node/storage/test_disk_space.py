"""Real nodes free the blob files that topics share, and repair a damaged one."""

import random
from contextlib import suppress

import pytest

import quorumlog
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

MB = 1 << 20


def blob_bytes(node):
    while True:
        with suppress(FileNotFoundError):
            return sum(file.stat().st_size for file in node.data.glob("db/*.blob"))


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_space_comes_back_and_a_damaged_blob_is_repaired(make_cluster):
    cluster = make_cluster(settings={"retention_check_seconds": 0.2}).up()
    node, rng = cluster.node(3), random.Random(1)
    values = [rng.randbytes(MB // 4) for _ in range(40)]
    for topic in ("kept", "trimmed", "deleted"):
        cluster.create_topic(topic)
    with quorumlog.connect(node.client_address) as client:
        with client.producer() as producer:
            for value in values:
                for topic in ["kept"] + 4 * ["trimmed", "deleted"]:
                    producer.send(topic, value)
                producer.flush()
        until(lambda: blob_bytes(node) > 73 * MB, "records are in blob files")
        client.topics.delete("deleted")
        client.topics.delete_records("trimmed", before={0: 160})
        until(lambda: blob_bytes(node) < 36 * MB, "their space is freed")

    assert node.stop() == 0
    wanted = values[20][:64]
    files = [file for file in node.data.glob("db/*.blob") if wanted in file.read_bytes()]
    assert files
    for file in files:
        file.write_bytes(file.read_bytes().replace(wanted, bytes(64)))
    node.start()
    cluster.until_ready()
    assert [record.value for record in node.read("kept", 0, 40)] == values
