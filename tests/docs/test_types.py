"""The manual's Python examples pass a type checker."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import quorumlog
from dev.docs.markdown import ROOT, files
from tests.docs.examples import examples_in

pytestmark = pytest.mark.processes

SETTINGS = """
[mypy]
# All its results may be None.
[mypy-pika.*]
follow_imports = skip
# `make lint` checks that.
[mypy-quorumlog.*]
ignore_errors = True
"""


def module_of(page):
    """The page's examples on their own line numbers."""
    lines = []
    for example in examples_in(page.read_text()):
        if example.language == "python":
            lines += [""] * (example.line - len(lines)) + example.code.splitlines()
    return "\n".join(lines)


@pytest.mark.slow
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("types_of", ["quorumlog", "all-libraries"])
def test_mypy_accepts_the_examples(types_of, tmp_path):
    for page in files("*.md"):
        if code := module_of(ROOT / page):
            module_name = re.sub(r"\W", "_", page)
            (tmp_path / f"{module_name}.py").write_text(code)
    (tmp_path / "mypy.ini").write_text(SETTINGS)
    cache = ROOT / ".mypy_cache/manual" / types_of
    options = ["--check-untyped-defs", "--ignore-missing-imports", "--cache-dir", cache]
    environment = dict(os.environ)
    if types_of == "quorumlog":  # reading the libraries takes most of the time
        options.append("--no-site-packages")
        environment["MYPYPATH"] = str(Path(quorumlog.__file__).parents[1])
    # A misspelled name must be found, or else mypy has not seen quorumlog's types.
    (tmp_path / "wrong.py").write_text("import quorumlog\nquorumlog.connect().topics.craete\n")
    command = [sys.executable, "-m", "mypy", *options, "."]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert re.findall(r"^(\S+): error", done.stdout, re.MULTILINE) == ["wrong.py:2"], done.stdout + done.stderr
