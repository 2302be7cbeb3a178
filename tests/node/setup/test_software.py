"""The installer builds a clone by what that clone says of itself."""

import sys
import zipfile
from pathlib import Path

import pytest

from quorumlog.node.setup.host import software
from quorumlog.node.setup.host.machine import SetupFailed
from tests.node.setup.machines import use_no_index

PYPROJECT = """
[project]
name = "quorumlog"
version = "9.0.0"

[tool.setuptools]
packages = ["quorumlog.raft", "quorumlog.later"]
package-dir = { "quorumlog.raft" = "raft", "quorumlog.later" = "added/later" }
"""


@pytest.fixture
def clone(tmp_path):
    for folder in ("raft", "added/later"):
        (tmp_path / "clone" / folder).mkdir(parents=True)
        (tmp_path / "clone" / folder / "__init__.py").touch()
    return tmp_path / "clone"


@pytest.mark.slow
@pytest.mark.processes
def test_a_clone_is_built_with_a_folder_that_this_release_lacks(clone, tmp_path, monkeypatch):
    use_no_index(monkeypatch)
    (clone / "pyproject.toml").write_text(PYPROJECT)
    software.gather([clone], tmp_path, Path(sys.executable))
    (wheel,) = tmp_path.glob(software.OWN_WHEELS)
    with zipfile.ZipFile(wheel) as archive:
        assert "quorumlog/later/__init__.py" in archive.namelist()


@pytest.mark.parametrize("text", ["", "<<<<<<< HEAD"])
def test_a_clone_that_lists_no_folders_is_refused(clone, tmp_path, text):
    (clone / "pyproject.toml").write_text(text)
    with pytest.raises(SetupFailed, match=r"pyproject\.toml"):
        software.gather([clone], tmp_path, Path(sys.executable))
