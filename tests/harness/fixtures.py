"""Cluster fixtures for all folders, and the check of the nodes' logs after each test."""

import itertools
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness.cluster import Cluster
from tests.harness.fake_cluster import FakeCluster
from tests.harness.ports import CLAIMS

REPORTED_LINES = 60
_NUMBERS = itertools.count()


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


@pytest.fixture(scope="module")
def shared():
    """Three bare nodes for the tests of a file. They use fresh names, and leave all nodes running."""
    with Cluster(bare=True) as started:
        yield started


@pytest.fixture
def own_cluster(make_cluster):
    """Three bare nodes that the test may break."""
    return make_cluster().up()


@pytest.fixture
def small_disk(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """A file system of its own, of 64 MiB or as many bytes as the test asks for."""
    folder = tmp_path / "disk"
    folder.mkdir()
    size_bytes = getattr(request, "param", 64 << 20)
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "none", folder], capture_output=True, check=False
    )
    if mounted.returncode != 0:
        pytest.skip(f"no file system can be mounted here: {mounted.stderr.decode().strip()}")
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.fixture
def fake() -> Iterator[FakeCluster]:
    """Two scripted gRPC nodes in the test's own process."""
    with FakeCluster() as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.connect() as connected:
        yield connected


@pytest.fixture
def name():
    """One that no other test of this process has used."""
    return f"q{next(_NUMBERS)}"


@pytest.fixture
def run(cluster, monkeypatch, capfd):
    """Runs a command line in this process. Returns its output, or its errors if it is to fail."""
    from quorumlog.cli.main import main

    monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", cluster.bootstrap)

    def run(line, *more, code=0):
        assert main([*line.split(), *more]) == code
        printed = capfd.readouterr()
        return printed.err if code else printed.out

    return run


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
