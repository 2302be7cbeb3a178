"""What `make` installs, and what it says about a Python that it cannot use."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def make(tmp_path):
    for path in *ROOT.glob("[!.]*"), ROOT / ".python-version":
        if path.name != "build":
            (tmp_path / path.name).symlink_to(path)

    def run(*arguments, python=sys.executable):
        command, env = ["make", f"PYTHON={python}", *arguments], {"PATH": os.environ["PATH"]}
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)

    return run


def test_the_demo_installs_less_and_never_replaces_a_full_setup(make, tmp_path):
    def locks(*goals):
        done = make("--dry-run", *goals)
        assert done.returncode == 0, done.stderr
        return re.findall(r"--requirement requirements/(\w+)", done.stdout)

    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/python").symlink_to(sys.executable)
    assert (locks("demo"), locks("test"), locks("demo", "test")) == (["demo"], ["dev"], ["dev"])
    make("--touch", "demo")
    assert (locks("demo"), locks("test")) == ([], ["dev"])
    for stamp in tmp_path.glob(".venv/.locked-*"):
        stamp.unlink()
    make("--touch", "test")
    assert (locks("demo"), locks("test")) == ([], [])


@pytest.mark.parametrize(
    ("fault", "fix"),
    [
        ("sys.version_info = (3, 13, 9)", "make demo PYTHON="),
        ("sys.version_info = (3, 15, 0)", "make demo PYTHON="),
        ("sys.modules['ensurepip'] = None", f"apt install python3.{sys.version_info.minor}-venv"),
    ],
)
def test_an_unusable_python_gets_one_line_with_the_fix(make, tmp_path, fault, fix):
    (tmp_path / "sitecustomize.py").write_text(f"import sys; {fault}")
    done = make("demo", python=f"env PYTHONPATH=. {sys.executable}")
    (line,) = (done.stdout + done.stderr).splitlines()
    assert done.returncode != 0
    assert fix in line
    assert not (tmp_path / ".venv").exists()
