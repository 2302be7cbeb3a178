"""What a release is checked for, and that the hosted workflow leaves out no part of CI."""

import re
import shutil

import pytest
import yaml

import quorumlog
from dev.release import NEWEST, ROOT, UPGRADING, VERSIONS, problems

pytestmark = pytest.mark.processes


def test_a_release_needs_one_version_a_date_and_upgrade_notes(tmp_path):
    def blamed(tag=f"v{quorumlog.__version__}"):
        return {name for name, _ in problems(tmp_path, tag)}

    for name in (*VERSIONS, "pyproject.toml"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    assert blamed(tag=None) == set()
    for date, level, expected in ("unreleased", 0, {"CHANGELOG.md", UPGRADING}), ("2030-01-01", NEWEST, set()):
        (tmp_path / "CHANGELOG.md").write_text(f"# Changelog\n\n## {quorumlog.__version__} ({date})\n")
        (tmp_path / UPGRADING).write_text(f"\n| {level} |")
        assert blamed() == expected
    assert blamed("v0.0.1") == {"pyproject.toml"}
    (tmp_path / "pyproject.toml").write_text("project.version = '0.0.1'")
    assert blamed(tag=None) == set(VERSIONS)


def test_the_workflow_runs_every_part():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    parts = re.search(r'\nall="(.*)"', (ROOT / ".ci/run").read_text())[1].split()
    assert workflow["jobs"]["ci"]["strategy"]["matrix"]["part"] == parts
