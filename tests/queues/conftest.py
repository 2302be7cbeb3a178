import itertools

import pytest

from quorumlog.testing import LocalCluster

_NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as started:
        yield started


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.connect() as connected:
        yield connected


@pytest.fixture
def name():
    return f"q{next(_NUMBERS)}"
