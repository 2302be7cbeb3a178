"""Collects the wheels and systemd units to install on a host.

They come from *sources* that the operator names: git clones of quorumlog, wheels, or folders of wheels.
"""

import csv
import hashlib
import os
import re
import shutil
import tempfile
import tomllib
import zipfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from quorumlog.common.files import exists, is_file, is_folder
from quorumlog.node.setup.host.machine import UNITS, SetupFailed, run

OWN_WHEELS: Final = "quorumlog-*.whl"
"""Matches the wheels of quorumlog itself."""
QUIET: Final = ("--quiet", "--disable-pip-version-check")
_BUILD_FILES: Final = ("pyproject.toml", "setup.py", "README.md", "LICENSE")
"""What building a wheel needs of a clone, beside the folders of its packages."""
PACKAGED_UNITS: Final = "quorumlog/node/setup/units"
"""Where a wheel of quorumlog has the systemd units."""


def is_clone(path: Path) -> bool:
    return is_file(path / "pyproject.toml") and is_folder(path / "raft")


def has_quorumlog(sources: Sequence[Path]) -> bool:
    """Whether the sources hold quorumlog itself, and not only wheels of other packages."""
    return any(is_clone(source) or any(one.match(OWN_WHEELS) for one in wheels_in(source)) for source in sources)


def check_sources(sources: Sequence[Path], *, needs_quorumlog: bool = True) -> None:
    """Raise SetupFailed unless these are clones, wheels and folders of wheels with at most one version of quorumlog."""
    for source in sources:
        if not (is_clone(source) or wheels_in(source)):
            problem = "has no clone of quorumlog and no wheel" if exists(source) else "does not exist"
            raise SetupFailed(f"{source} {problem}: name a clone, a wheel, or a folder of wheels")
    clones = [source for source in sources if is_clone(source)]
    versions = {version_of(one) for source in sources for one in wheels_in(source) if one.match(OWN_WHEELS)}
    named = " and ".join(map(str, sources))
    if needs_quorumlog and not has_quorumlog(sources):
        raise SetupFailed(f"there is no wheel of quorumlog in {named}: add it, or name a clone too")
    # Beside a clone, wheels of quorumlog do not count, because `gather` ignores them.
    release_count = len(clones) if clones else len(versions)
    if release_count > 1:
        raise SetupFailed(f"there are several releases in {named}: keep only the one to install")


def gather(sources: Sequence[Path], folder: Path, python: Path) -> None:
    """Fill `folder` with the wheels of checked sources. A clone is built with the pip of `python`."""
    clone = next(filter(is_clone, sources), None)
    for wheel in (wheel for source in sources for wheel in wheels_in(source)):
        if not (clone and wheel.match(OWN_WHEELS)):  # a clone takes the place of any wheel of quorumlog
            shutil.copyfile(wheel, folder / wheel.name)
    if clone:
        _build(clone, folder, python)


def _build(clone: Path, folder: Path, python: Path) -> None:
    # Build in a copy: the clone's build folder may hold files of another release, and we must leave none owned by root.
    with tempfile.TemporaryDirectory() as copy:
        for name in (*_BUILD_FILES, *_package_folders(clone)):
            if is_folder(clone / name):
                caches = shutil.ignore_patterns("__pycache__")
                shutil.copytree(clone / name, Path(copy, name), ignore=caches, dirs_exist_ok=True)
            elif exists(clone / name):
                shutil.copyfile(clone / name, Path(copy, name))
        failure = f"cannot build {clone}; that needs pip, and setuptools from an index or among the wheels"
        options = "--no-deps", f"--wheel-dir={folder}", *index_options(folder)
        variables = {"QUORUMLOG_COMPILE": os.environ.get("QUORUMLOG_COMPILE", "")}
        run(failure, python, "-I", "-m", "pip", "wheel", *options, copy, variables=variables)


def _package_folders(clone: Path) -> list[str]:
    """Ask the clone, because a later release may have folders that this installer does not know."""
    path = clone / "pyproject.toml"
    try:
        return list(tomllib.loads(path.read_text("utf-8"))["tool"]["setuptools"]["package-dir"].values())
    except (ValueError, KeyError) as error:
        raise SetupFailed(f"{path} does not list the folders of quorumlog ({error}): restore that file") from None


def repack(site: Path, folder: Path) -> None:
    """Turn the quorumlog that is installed in `site` (a site-packages folder) back into a wheel in `folder`.

    The installation's Python need not run. The compiled codec is included; another version of Python ignores it, and
    loads the source beside it.
    """
    info = next(site.glob("quorumlog-*.dist-info"), None)
    fix = "name a clone or wheel of it in `quorumlog-host upgrade`"
    if info is None or not exists(site / "quorumlog/node/server.py"):
        raise SetupFailed(f"{site} has no complete quorumlog to install again: {fix}")
    added_by_pip = ("INSTALLER", "REQUESTED", "direct_url.json")
    try:
        with zipfile.ZipFile(folder / f"{info.stem}-py3-none-any.whl", "w", strict_timestamps=False) as wheel:
            # RECORD lists the installed files. Those that begin with ".." lie outside `site`, such as the scripts.
            for name, *_ in csv.reader((info / "RECORD").read_text("utf-8").splitlines()):
                if not (name.startswith("..") or name.endswith((".pyc", *added_by_pip))):
                    wheel.write(site / name, name)
    except FileNotFoundError as error:
        raise SetupFailed(f"the installed quorumlog lacks {error.filename}: {fix}") from error


def has_all_dependencies(folder: Path) -> bool:
    """Whether the folder is meant to hold all dependencies, judged by two essential ones."""
    return {"grpcio", "rocksdict"} <= set(map(package_of, wheels_in(folder)))


def index_options(folder: Path) -> list[str]:
    """pip's options to use the wheels in `folder`. If it has all dependencies, pip uses no index."""
    offline = ["--no-index"] if has_all_dependencies(folder) else []
    return [*QUIET, f"--find-links={folder}", *offline]


def best_wheel(folder: Path, python: Path) -> Path:
    """Of a release's pure and compiled wheels, return the one that pip prefers on this machine."""
    wheels = list(folder.glob(OWN_WHEELS))
    if len(wheels) == 1:
        return wheels[0]
    with tempfile.TemporaryDirectory() as chosen:
        options = "--isolated", "--no-index", "--no-deps", f"--find-links={folder}", f"--dest={chosen}"
        failure = "no wheel of quorumlog fits this machine"
        run(failure, python, "-I", "-m", "pip", "download", *options, "quorumlog")
        return folder / next(Path(chosen).iterdir()).name


def version_of(wheel: Path) -> str:
    return wheel.name.split("-")[1]


def package_of(wheel: Path) -> str:
    return normalized(wheel.name.split("-")[0])


def normalized(package: str) -> str:
    """A package's name as pip compares it."""
    return re.sub(r"[-_.]+", "-", package).lower()


def digest_of(wheel: Path) -> str:
    """A hash of the wheel's files, without its metadata. It tells two different builds of one version apart."""
    try:
        with zipfile.ZipFile(wheel) as archive:
            files = sorted((one.filename, one.CRC) for one in archive.infolist() if ".dist-info/" not in one.filename)
    except zipfile.BadZipFile:
        raise SetupFailed(f"{wheel.name} is damaged: copy it again") from None
    return hashlib.sha256(repr(files).encode()).hexdigest()


def units_of(wheel: Path) -> dict[str, bytes]:
    """The node's units, by file name."""
    with zipfile.ZipFile(wheel) as archive:
        place = zipfile.Path(archive, f"{PACKAGED_UNITS}/")
        return {unit: (place / unit).read_bytes() for unit in UNITS if (place / unit).exists()}


def wheels_in(source: Path) -> list[Path]:
    """The wheels in a folder, or the source itself if it is a wheel. A clone has none."""
    if is_folder(source):
        return [] if is_clone(source) else sorted(source.glob("*-*.whl"))
    return [source] if is_file(source) and source.match("*-*.whl") else []
