"""The pytest plugin. pytest loads it in every run, so it imports the client only when a fixture is used."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from quorumlog.sync import Client
    from quorumlog.testing.local import LocalCluster

_CLUSTER = pytest.StashKey["LocalCluster"]()
_LOG_LINES = 20


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker."""
    config.addinivalue_line("markers", "quorumlog(nodes=3): the number of nodes that quorumlog_cluster starts")


@pytest.fixture
def quorumlog_cluster(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """A new three-node cluster for this test, with QUORUMLOG_BOOTSTRAP set to it.

    Choose another size with `@pytest.mark.quorumlog(nodes=1)`.
    """
    from quorumlog.testing.local import LocalCluster

    marker = request.node.get_closest_marker("quorumlog")
    with LocalCluster(*marker.args, **marker.kwargs) if marker else LocalCluster() as cluster:
        monkeypatch.setenv("QUORUMLOG_BOOTSTRAP", cluster.bootstrap)
        monkeypatch.delenv("QUORUMLOG_CLIENT_TLS", raising=False)
        request.node.stash[_CLUSTER] = cluster
        yield cluster


@pytest.fixture
def quorumlog_client(quorumlog_cluster: LocalCluster) -> Iterator[Client]:
    """A blocking client connected to `quorumlog_cluster`."""
    client = quorumlog_cluster.connect()
    yield client
    client.close(timeout=5)  # the test may have left the cluster without a majority


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    """Attach the end of each node's log to the report; pytest shows it if the test fails."""
    yield
    if (cluster := item.stash.get(_CLUSTER, None)) is not None:
        for node in cluster.nodes:
            tail = cluster.log(node).splitlines()[-_LOG_LINES:]
            item.add_report_section("call", f"quorumlog node {node}", "\n".join(tail))
