"""The releases, unpacked from this repository's history. They use the dependencies of the current environment."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import NamedTuple


class Facts(NamedTuple):
    commit: str
    level: int
    listeners: tuple[str, ...]
    workloads: tuple[str, ...]
    has_backups: bool


RELEASES = {
    "0.1": Facts("f9274f36aecf706927b58e51121c67a4d3424c83", 1, ("http",), ("log",), has_backups=False),
    "0.2": Facts(
        "f95a0555fee633f3f7fcac2660b1776ba093bdd3",
        8,
        ("http", "kafka", "amqp", "console"),
        ("log", "kafka", "amqp", "queue"),
        has_backups=True,
    ),
    "0.3": Facts(
        "3a805a55e93e55e6bed49ac557ee431833ac3435",
        9,
        ("http", "kafka", "amqp", "console", "management"),
        ("log", "kafka", "amqp", "queue"),
        has_backups=True,
    ),
    "0.4": Facts(
        "12c7f60212423156f9df30a488c97644fa1aa937",
        10,
        ("http", "kafka", "amqp", "console", "management"),
        ("log", "kafka", "amqp", "queue"),
        has_backups=True,
    ),
    "0.5": Facts(
        "f412f0afc2ec2478d6c0d0713662914aa86542c3",
        11,
        ("http", "kafka", "amqp", "console", "management"),
        ("log", "kafka", "amqp", "queue"),
        has_backups=True,
    ),
    "0.6": Facts(
        "c9d0a2f82ffa560b6afedeb24626c146c91bff14",
        12,
        ("http", "kafka", "amqp", "console", "management", "mqtt"),
        ("log", "kafka", "amqp", "queue", "messaging", "mqtt"),
        has_backups=True,
    ),
    "0.7": Facts(
        "476ec45a5a663c0d19fda6cafe84df5b7f8aab94",
        13,
        ("http", "kafka", "amqp", "console", "management", "mqtt"),
        ("log", "kafka", "amqp", "queue", "messaging", "mqtt"),
        has_backups=True,
    ),
    "0.8": Facts(
        "2e25cdaaa9b604a125de69c898f30052dee0ef32",
        14,
        ("http", "kafka", "amqp", "console", "management", "mqtt", "schema_registry"),
        ("log", "kafka", "amqp", "queue", "messaging", "mqtt"),
        has_backups=True,
    ),
}
*_, PREVIOUS = RELEASES
"""The latest release. A rolling upgrade starts from it, and programs that follow its manual keep working."""
HERE = Path(__file__).parent
LAUNCHER = """import os, runpy, sys
os.environ["PYTHONPATH"] = sys.path[0]  # for child processes
sys.dont_write_bytecode = False  # or every start compiles the release again
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=HERE.parents[1])


def in_history() -> bool:
    if not shutil.which("git"):
        return False
    command = ["git", "show", "--no-patch", *(facts.commit for facts in RELEASES.values())]
    return subprocess.run(command, cwd=HERE, capture_output=True, check=False).returncode == 0


class Release:
    """`python FOLDER MODULE ...` runs a module, also one of tests.compat, with the release first on the import path."""

    def __init__(self, folder: Path, version: str) -> None:
        self.folder, self.version, self.facts = folder, version, RELEASES[version]
        self.node = (str(folder), "quorumlog.node")
        pyproject = tomllib.loads(git("show", f"{self.facts.commit}:pyproject.toml").decode())
        # Sorted, so that a package comes before those within it.
        for package, source in sorted(pyproject["tool"]["setuptools"]["package-dir"].items()):
            target = folder.joinpath(*package.split("."))
            target.mkdir()
            subprocess.run(["tar", "-x"], input=git("archive", f"{self.facts.commit}:{source}"), cwd=target, check=True)
        project = pyproject["project"]
        info = folder / f"quorumlog-{project['version']}.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: quorumlog\nVersion: {project['version']}\n")
        with (info / "entry_points.txt").open("w") as file:
            for group, points in project["entry-points"].items():
                print(f"[{group}]", *(f"{name} = {to}" for name, to in points.items()), sep="\n", file=file)
        (folder / "__main__.py").write_text(LAUNCHER)
        shutil.copytree(HERE, folder / "tests/compat", ignore=shutil.ignore_patterns("recorded"))
        shutil.copytree(HERE.with_name("harness"), folder / "tests/harness")

    def command(self, module: str, *arguments: object) -> list[str]:
        return [sys.executable, str(self.folder), module, *map(str, arguments)]

    def run(self, module: str, *arguments: object) -> str:
        return subprocess.check_output(self.command(module, *arguments), text=True, timeout=240)
