import itertools

import pytest

_NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.connect() as connected:
        yield connected


@pytest.fixture
def name():
    return f"q{next(_NUMBERS)}"
