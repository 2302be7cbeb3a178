"""Finds or builds the wheels of a release."""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from quorumlog.node.setup.host.machine import UNITS, SetupFailed, run

OWN_WHEELS: Final = "quorumlog-*.whl"
_BUILT_FROM: Final = "pyproject.toml setup.py README.md LICENSE chaos client node proto raft deploy/systemd"
_PACKAGED_UNITS: Final = "quorumlog/node/setup/units"


def is_clone(path: Path) -> bool:
    return (path / "pyproject.toml").is_file() and (path / "raft").is_dir()


def check_sources(sources: Sequence[Path]) -> None:
    """Raise SetupFailed unless these clones, wheels and folders of wheels hold one release."""
    for source in sources:
        if not (is_clone(source) or _wheels(source)):
            problem = "has no clone of quorumlog and no wheel" if source.exists() else "does not exist"
            raise SetupFailed(f"{source} {problem}: name a clone, a wheel, or a folder of wheels")
    clones = [source for source in sources if is_clone(source)]
    versions = {version_of(one) for source in sources for one in _wheels(source) if one.match(OWN_WHEELS)}
    named = " and ".join(map(str, sources))
    if not clones and not versions:
        raise SetupFailed(f"there is no wheel of quorumlog in {named}: add it, or name a clone too")
    if len(clones or versions) > 1:
        raise SetupFailed(f"there are several releases in {named}: keep only the one to install")


def gather(sources: Sequence[Path], folder: Path, python: Path) -> None:
    """Fill `folder` with the wheels and units of checked sources. A clone is built with the pip of `python`."""
    clone = next(filter(is_clone, sources), None)
    for wheel in (wheel for source in sources for wheel in _wheels(source)):
        if not (clone and wheel.match(OWN_WHEELS)):
            shutil.copyfile(wheel, folder / wheel.name)
    for unit in UNITS:  # the wheels of releases up to 0.5 have none
        for place in (clone / "deploy/systemd",) if clone else sources:
            if (place / unit).is_file():
                shutil.copyfile(place / unit, folder / unit)
    if clone:
        _build(clone, folder, python)


def _build(clone: Path, folder: Path, python: Path) -> None:
    # From a copy: the clone's build folder may hold files of another release, and root must leave none there.
    with tempfile.TemporaryDirectory() as copy:
        for name in _BUILT_FROM.split():
            if (clone / name).is_dir():
                shutil.copytree(clone / name, Path(copy, name), ignore=shutil.ignore_patterns("__pycache__"))
            elif (clone / name).exists():
                shutil.copyfile(clone / name, Path(copy, name))
        failure = f"cannot build {clone}; that needs pip, and setuptools from an index or among the wheels"
        options = "--no-deps", f"--wheel-dir={folder}", *index_options(folder)
        variables = {"QUORUMLOG_COMPILE": os.environ.get("QUORUMLOG_COMPILE", "")}
        run(failure, python, "-I", "-m", "pip", "wheel", *options, copy, variables=variables)


def has_dependencies(folder: Path) -> bool:
    return any(not wheel.match(OWN_WHEELS) for wheel in _wheels(folder))


def index_options(folder: Path) -> list[str]:
    """With wheels of other packages, pip is kept from any index."""
    offline = ["--no-index", f"--find-links={folder}"] if has_dependencies(folder) else []
    return ["--quiet", "--disable-pip-version-check", *offline]


def best_wheel(folder: Path, python: Path) -> Path:
    """Of a release's pure and compiled wheels, return the one that pip prefers on this machine."""
    if len(wheels := list(folder.glob(OWN_WHEELS))) == 1:
        return wheels[0]
    with tempfile.TemporaryDirectory() as chosen:
        options = "--isolated", "--no-index", "--no-deps", f"--find-links={folder}", f"--dest={chosen}"
        run("no wheel of quorumlog fits this machine", python, "-I", "-m", "pip", "download", *options, "quorumlog")
        return folder / next(Path(chosen).iterdir()).name


def version_of(wheel: Path) -> str:
    return wheel.name.split("-")[1]


def release_name(wheel: Path) -> str:
    """The version, and a hash that tells two commits of one version apart."""
    try:
        with zipfile.ZipFile(wheel) as archive:
            files = sorted((one.filename, one.CRC) for one in archive.infolist() if ".dist-info/" not in one.filename)
    except zipfile.BadZipFile:
        raise SetupFailed(f"{wheel.name} is damaged: copy it again") from None
    return f"{version_of(wheel)}-{hashlib.sha256(repr(files).encode()).hexdigest()[:8]}"


def units_of(wheel: Path) -> dict[str, bytes]:
    """The node's units, from the wheel or from beside it."""
    with zipfile.ZipFile(wheel) as archive:
        places = wheel.parent, zipfile.Path(archive, f"{_PACKAGED_UNITS}/")
        return {unit: (place / unit).read_bytes() for place in places for unit in UNITS if (place / unit).exists()}


def _wheels(source: Path) -> list[Path]:
    if source.is_dir():
        return [] if is_clone(source) else sorted(source.glob("*-*.whl"))
    return [source] if source.is_file() and source.match("*-*.whl") else []
