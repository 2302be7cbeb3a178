"""Release 0.1, unpacked from this repository's history. It uses the dependencies of the current environment."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

HERE = Path(__file__).parent
COMMIT = "f9274f36aecf706927b58e51121c67a4d3424c83"
LAUNCHER = "import runpy, sys\nrunpy.run_module(sys.argv.pop(1), run_name='__main__')\n"


def in_history():
    return subprocess.run(["git", "cat-file", "-e", COMMIT], cwd=HERE, capture_output=True, check=False).returncode == 0


class Release:
    """`python FOLDER MODULE ...` runs a module with the release first on the import path."""

    def __init__(self, folder):
        self.folder = folder
        self.node = (str(folder), "quorumlog.node")
        parts = ("chaos", "node", "proto", "raft")
        command = ["git", "archive", COMMIT, "pyproject.toml", "client", *parts]
        subprocess.run(
            ["tar", "-x"], input=subprocess.check_output(command, cwd=HERE.parents[1]), cwd=folder, check=True
        )
        package = (folder / "client").rename(folder / "quorumlog")
        for part in parts:
            (folder / part).rename(package / part)
        project = tomllib.loads((folder / "pyproject.toml").read_text())["project"]
        info = folder / f"quorumlog-{project['version']}.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: quorumlog\nVersion: {project['version']}\n")
        points = "".join(f"{name} = {to}\n" for name, to in project["entry-points"]["quorumlog.commands"].items())
        (info / "entry_points.txt").write_text(f"[quorumlog.commands]\n{points}")
        (folder / "__main__.py").write_text(LAUNCHER)
        for script in ("surface.py", "sample_data.py", "workload.py"):
            shutil.copy(HERE / script, folder)

    def command(self, module, *arguments):
        return [sys.executable, str(self.folder), module, *arguments]

    def run(self, module, *arguments):
        return subprocess.check_output(self.command(module, *arguments), text=True, timeout=90)
