"""One three-node cluster for all tests of this folder. Tests share it, so they use fresh topic and group names."""

import pytest

from tests.kafka.cluster import KafkaCluster


@pytest.fixture(scope="package")
def cluster():
    with KafkaCluster() as started:
        yield started
        assert "Traceback" not in started.logs()
