import pytest

from tests.harness.cluster import Cluster


@pytest.fixture(scope="module")
def shared():
    """Three bare nodes for the tests of a file. They use fresh names, and leave all nodes running."""
    with Cluster(bare=True) as started:
        yield started


@pytest.fixture
def cluster(make_cluster):
    """Three bare nodes that the test may break."""
    return make_cluster().up()
