"""What several of these tests need."""

import sys
from pathlib import Path

import pytest

from quorumlog.chaos.cluster.preload import compile_library


@pytest.fixture(scope="session")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What stands between a node and its operating system, compiled."""
    return compile_library(tmp_path_factory.mktemp("library"))


@pytest.fixture
def without_matplotlib(monkeypatch):
    """Reports have no picture, which costs more than all the rest of a verdict."""
    monkeypatch.delitem(sys.modules, "quorumlog.chaos.report.picture", raising=False)
    monkeypatch.setitem(sys.modules, "matplotlib.axes", None)
