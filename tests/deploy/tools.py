"""The programs that judge deploy/: from PATH, or fetched into .tools/. Nothing is installed on the machine."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
FOLDER = ROOT / ".tools"

CONDA_FORGE = {
    "bwrap": "bubblewrap",
    "docker-compose": "docker-compose=5",
    "etcd": "etcd=3",
    "helm": "kubernetes-helm=4",
    "kube-apiserver": "kubernetes-server=1.34",
    "kube-controller-manager": "kubernetes-server=1.34",
    "kube-scheduler": "kubernetes-server=1.34",
    "kubectl": "kubernetes-client=1.34",
}
DEBIAN = ("prometheus", "promtool")
"""Packages and programs; up to Debian 12 the first has both. That of conda-forge lacks promtool."""
FIXES = {
    **dict.fromkeys(CONDA_FORGE, "install it, or micromamba, which fetches it"),
    **dict.fromkeys(DEBIAN, "it comes with Prometheus, and is fetched where there is apt-get"),
    **dict.fromkeys(
        ("buildah", "iptables", "mmdebstrap", "podman", "runc"),
        "install mmdebstrap buildah podman runc netavark aardvark-dns iptables",
    ),
    "ip": "install iproute2",
    "otelcol": "install the OpenTelemetry Collector",
    "systemd-analyze": "install systemd",
    "systemd-nspawn": "install systemd-container",
}


def provide() -> None:
    """Put all on PATH that can be had. What cannot is named by the checks that need it."""
    folders = Path(sys.executable).parent, os.environ["PATH"], FOLDER / "conda/bin", FOLDER / "debian/usr/bin"
    os.environ["PATH"] = os.pathsep.join(map(str, folders))
    for fetcher, names, fetch in (("micromamba", CONDA_FORGE, _from_conda_forge), ("apt-get", DEBIAN, _from_debian)):
        if _lacking(names) and shutil.which(fetcher):
            print(f"fetching {', '.join(_lacking(names))} into {FOLDER.name}/ with {fetcher}", flush=True)
            FOLDER.mkdir(exist_ok=True)
            try:
                fetch()
            except AssertionError as error:
                print(error, file=sys.stderr)


def _lacking(names: Iterable[str]) -> list[str]:
    return [name for name in names if shutil.which(name) is None]


def _from_conda_forge() -> None:
    verb = "install" if (FOLDER / "conda/conda-meta").exists() else "create"
    packages = {CONDA_FORGE[name] for name in _lacking(CONDA_FORGE)}
    run(
        "micromamba", verb, "--yes", "--prefix", FOLDER / "conda", "--override-channels", "-c", "conda-forge", *packages
    )


def _from_debian() -> None:
    with tempfile.TemporaryDirectory() as folder:
        apt = "apt-get", "-o", f"Dir::State::Lists={folder}", "-o", f"Dir::Cache={folder}"
        run(*apt, "update")
        for name in DEBIAN:
            if _lacking([name]):
                run(*apt, "download", name, cwd=folder)
                run("dpkg-deb", "--extract", *Path(folder).glob(f"{name}_*.deb"), FOLDER / "debian")


def tool(name: str) -> str:
    """Its path; without it the check is skipped."""
    return shutil.which(name) or pytest.skip(f"{name} is not on PATH: {FIXES.get(name, 'install it')}")


def run(name: str, *arguments: object, code: int = 0, **settings: Any) -> str:
    """Standard output of a program that has to end with `code`; standard error where that is not 0."""
    command = [tool(name), *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, **settings)
    assert done.returncode == code, f"{' '.join(command)} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return str(done.stderr if code else done.stdout)
