"""Cluster fixtures for all folders, and the check of the nodes' logs after each test."""

import itertools
from contextlib import ExitStack

import pytest

from tests.harness.cluster import Cluster
from tests.harness.ports import CLAIMS

REPORTED_LINES = 60


# Not for the session: forking new nodes costs less than keeping them idle through other files.
@pytest.fixture(scope="module")
def cluster():
    """Three nodes with all protocols, shared by the tests of a file. They use fresh names, and leave it running."""
    with Cluster() as started:
        yield started


@pytest.fixture
def make_cluster(tmp_path):
    """Makes clusters that the test may break. They are bare by default, and not started."""
    numbers = itertools.count(1)

    def make(nodes=3, *, bare=True, **arguments):
        made = Cluster(nodes, bare=bare, folder=tmp_path / f"cluster-{next(numbers)}", **arguments)
        stack.callback(made.clean_up)
        return made

    with ExitStack() as stack:
        yield make


@pytest.fixture(scope="module", autouse=True)
def _release_ports():
    with CLAIMS:
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown():
    yield
    for running in Cluster.running:
        running.check_logs()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed:
        for node in (node for running in Cluster.running for node in running.processes):
            lines = node.output().splitlines()[-REPORTED_LINES:]
            report.sections.append((f"log of node {node.node_id}", "\n".join(lines)))
    return report
