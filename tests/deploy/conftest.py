"""A network of its own for each check, so that the files of deploy/ run with the very ports that they name."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.deploy.containers import Containers
from tests.deploy.kubernetes import start_api_server
from tests.deploy.tools import run

CLONE_NEWNET = 0x40000000


def pytest_itemcollected(item: pytest.Item) -> None:
    # Of a marker only the name would get from a worker to the report.
    item.user_properties.extend(("checks", marker.args) for marker in item.iter_markers("checks"))


@pytest.fixture
def own_network(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """This thread, with its sockets and children, is in a new network namespace, which goes when they do."""
    libc = ctypes.CDLL(None, use_errno=True)
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setenv("NO_PROXY", "*")
    with Path("/proc/thread-self/ns/net").open() as former:
        if libc.unshare(CLONE_NEWNET):
            pytest.skip(f"cannot make a network namespace: {os.strerror(ctypes.get_errno())}; run it as root")
        try:
            run("ip", "link", "set", "lo", "up")
            yield
        finally:
            assert libc.setns(former.fileno(), CLONE_NEWNET) == 0


@pytest.fixture
def containers(own_network: None, tmp_path: Path) -> Iterator[Containers]:
    with closing(Containers(tmp_path)) as made:
        yield made


@pytest.fixture
def api_server(containers: Containers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
    start_api_server(containers, tmp_path / "kubeconfig")
