"""`make release`: check the last commit, build it into dist/, and run the demo from each installed wheel."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from quorumlog.node.metadata.features import NEWEST
from quorumlog.node.setup.host.program import NAME, program

ROOT = Path(__file__).resolve().parents[1]
IMAGE = r"quorumlog:(\d+\.[\w.]+)"
VERSIONS = {
    "deploy/Containerfile": IMAGE,
    "deploy/compose/compose.yaml": IMAGE,
    "deploy/helm/quorumlog/Chart.yaml": r"(?m)^(?:version|appVersion): (\S+)",
    "docs/cluster/kubernetes.md": IMAGE,
    "CHANGELOG.md": r"\A.*\s+## (\S+)",
}
UPGRADING = "docs/cluster/upgrading.md"
INCONCLUSIVE = 4


def problems(root, tag):
    """Yield what to correct before a release, each as the file and the fix."""
    version = tomllib.loads((root / "pyproject.toml").read_text())["project"]["version"]
    for name, pattern in VERSIONS.items():
        if set(re.findall(pattern, (root / name).read_text())) != {version}:
            yield name, f"name version {version}, as pyproject.toml does"
    if not tag:
        return
    if tag != f"v{version}":
        yield "pyproject.toml", f"version {version} needs the tag v{version}, not {tag}"
    if not re.search(rf"## {re.escape(version)} \(\d{{4}}-\d\d-\d\d\)", (root / "CHANGELOG.md").read_text()):
        yield "CHANGELOG.md", f"date the heading: ## {version} (YYYY-MM-DD)"
    if f"\n| {NEWEST} |" not in (root / UPGRADING).read_text():
        yield UPGRADING, f"say what operators must do for feature level {NEWEST}"


def build_and_try(folder):
    def run(*command, check=True, compiled="0"):
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        environment["QUORUMLOG_COMPILE"] = compiled
        return subprocess.run(command, cwd=folder, env=environment, check=check).returncode

    run("git", "-C", ROOT, "archive", "--prefix=source/", "--output", folder / "source.tar", "HEAD")
    run("tar", "-xf", "source.tar")
    # This builds the wheel from the sdist, so it tries both.
    build = (sys.executable, "-m", "build", "--quiet", "--no-isolation", "--outdir", "dist", "source")
    run(*build)
    run(*build, "--wheel", compiled="1")
    (folder / "dist" / NAME).write_bytes(program())
    (folder / "dist" / NAME).chmod(0o755)
    (pure,) = folder.glob("dist/*-none-any.whl")
    (platform,) = set(folder.glob("dist/*.whl")) - {pure}
    run(sys.executable, "-m", "venv", "venv")
    run("venv/bin/pip", "install", "--quiet", "--require-hashes", "--requirement", "source/requirements/demo.lock")
    for wheel in pure, platform:
        run("venv/bin/pip", "install", "--quiet", "--no-index", f"{wheel}[node]")
        demo = ("venv/bin/python", "-m", "quorumlog.cli.demo")
        if (code := run(*demo, check=False)) == INCONCLUSIVE:  # as on a busy machine
            run(*demo)
        elif code:
            sys.exit(f"the demo of {wheel.name} failed with exit code {code}")
        run("venv/bin/pip", "uninstall", "--quiet", "--yes", "quorumlog")


def main():
    if subprocess.check_output(["git", "status", "--porcelain", "--untracked-files=no"], cwd=ROOT):
        sys.exit("a release is built from the last commit: commit your changes first")
    tag = os.environ.get("TAG")
    if found := [f"{name}: {fix}" for name, fix in problems(ROOT, tag)]:
        sys.exit("\n".join(found))
    with tempfile.TemporaryDirectory() as folder:
        build_and_try(Path(folder))
        shutil.copytree(Path(folder, "dist"), ROOT / "dist", dirs_exist_ok=True)
    print(f"dist/ has release {tag}" if tag else "dist/ has a trial build; for a release, pass TAG=vX.Y.Z")


if __name__ == "__main__":
    main()
