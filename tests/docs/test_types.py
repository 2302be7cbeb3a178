"""The manual's Python examples pass a type checker."""

import re
import subprocess
import sys

import pytest

from dev.docs.markdown import ROOT, files
from tests.docs.examples import examples_in

pytestmark = pytest.mark.processes


def module_of(page):
    """The page's examples on their own line numbers."""
    lines = []
    for example in examples_in(page.read_text()):
        if example.language == "python":
            lines += [""] * (example.line - len(lines)) + example.code.splitlines()
    return "\n".join(lines)


@pytest.mark.slow
def test_mypy_accepts_the_examples(tmp_path):
    for page in files("*.md"):
        if code := module_of(ROOT / page):
            module_name = re.sub(r"\W", "_", page)
            (tmp_path / f"{module_name}.py").write_text(code)
    (tmp_path / "mypy.ini").write_text("[mypy]\n[mypy-pika.*]\nfollow_imports = skip\n")  # all its results may be None
    options = ["--check-untyped-defs", "--ignore-missing-imports", "--cache-dir", ROOT / ".mypy_cache/manual"]
    command = [sys.executable, "-m", "mypy", *options, "."]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
