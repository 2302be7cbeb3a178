"""One node and one browser for all files here. Tests use names of their own, also in the patterns of policies."""

import pytest

from tests.console.web import chromium
from tests.harness.cluster import Cluster


@pytest.fixture(scope="package")
def cluster():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture(scope="package")
def browser():
    with chromium() as browser:
        yield browser
