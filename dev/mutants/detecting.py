"""Copies of the tree and the detectors that run in them."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final, NamedTuple

from dev.mutants.catalogue import GENERAL
from quorumlog.chaos.sim.cluster.failures import Verdict
from tests.tidy.sources import FOLDERS, PACKAGE_FOLDERS

ROOT: Final = Path(__file__).resolve().parents[2]
FILES: Final = ("pyproject.toml",)

SIM_SECONDS: Final = 30
"""Of faults in a seed of `sim`. A quarter of the usual length, so that naming and confirming a seed is cheap."""

SEARCHES: Final = {"random": "random_cores", "groups": "random_groups", "outages": "random_outages"}

FAILED_SEED: Final = re.compile(r"^seed (\d+) failed", re.MULTILINE)
FAILED_TEST: Final = re.compile(r"^(?:FAILED|ERROR) (\S+?::[^\s\[]+(?:\[\S*\])?)", re.MULTILINE)
"""A node id, without its parameters if they hold a space, which would split it in a header."""


class Finding(NamedTuple):
    """What became of one detector. One that ran out of time or could not start has neither passed nor failed."""

    passed: bool
    failed: str | None
    """The seed or test that failed, as a detector."""
    seconds: float
    output: str


def copy_tree(target: Path, source: Path = ROOT) -> None:
    """Everything that detectors need, as files, with the one import package that the folders make up."""
    target.mkdir(parents=True)
    for name in FILES:
        shutil.copy2(source / name, target / name)
    for name in (*FOLDERS, "dev", "tests"):
        shutil.copytree(source / name, target / name, ignore=shutil.ignore_patterns(".hypothesis"))
    package = target / "packages" / "quorumlog"
    package.mkdir(parents=True)
    packages_elsewhere = [target / folder for name, folder in PACKAGE_FOLDERS.items() if name.startswith("quorumlog.")]
    for path in [*packages_elsewhere, *(target / "client").iterdir()]:
        if path.name != "__pycache__":
            (package / path.name).symlink_to(path)


def environment_of(copy: Path) -> dict[str, str]:
    """What a program needs so that it runs the code of a copy. `CI` makes Hypothesis draw the same examples."""
    return {**os.environ, "CI": "true", "PYTHONPATH": f"{copy / 'packages'}{os.pathsep}{copy}"}


def command_of(detector: str) -> list[str]:
    """How to run a detector. One that names no seed searches from a drawn one until it is killed."""
    kind, _, seed = detector.partition(":")
    if kind == "sim":
        seeds = ["--first", seed] if seed else ["--seeds", "100000"]
        return ["-m", "quorumlog.chaos.sim", "--seconds", str(SIM_SECONDS), "--processes", "1", *seeds]
    if kind in SEARCHES:
        return ["-m", f"dev.mutants.{SEARCHES[kind]}", *(["0", seed] if seed else ["inf"])]
    return ["-m", "pytest", "-x", "-q", "-p", "no:cacheprovider", detector]


def detect(copy: Path, detector: str, ends: float) -> Finding:
    """Run one detector in a copy, at most until `ends` on the monotonic clock."""
    began = time.monotonic()
    with tempfile.TemporaryFile("w+") as output:
        try:
            code: int | None = subprocess.call(
                [sys.executable, *command_of(detector)],
                cwd=copy,
                env=environment_of(copy),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                timeout=ends - began,
            )
        except subprocess.TimeoutExpired:
            code = None
        output.seek(0)
        said = output.read()
    kind = detector.partition(":")[0]
    pattern, prefix = (FAILED_SEED, f"{kind}:") if kind in GENERAL else (FAILED_TEST, "")
    failed = pattern.search(said)
    passed = code == 0 or (kind == "sim" and code == Verdict.INVALID)  # one seed has not seen every kind of fault
    return Finding(passed, prefix + failed[1] if failed else None, time.monotonic() - began, said)
