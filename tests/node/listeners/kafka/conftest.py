"""One three-node cluster per test module. Its tests share it, so they use fresh topic and group names."""

import pytest

from tests.node.listeners.kafka.cluster import KafkaCluster


@pytest.fixture(scope="module")  # with "package" it would run until the whole session ends
def cluster():
    with KafkaCluster() as started:
        yield started
