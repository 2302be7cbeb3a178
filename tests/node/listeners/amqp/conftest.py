"""One three-node cluster per test module. Its tests share it, so they use fresh names."""

import pytest

from tests.node.listeners.amqp.site import Site
from tests.node.listeners.kafka.cluster import KafkaCluster


@pytest.fixture(scope="module")  # with "package" it would run until the whole session ends
def cluster():
    with KafkaCluster() as started:
        yield started


@pytest.fixture
def site(cluster):
    made = Site.of(cluster)
    yield made
    made.clean()
