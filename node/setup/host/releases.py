"""The releases on a machine. Each has a virtual environment of its own, which never changes once it is complete."""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from quorumlog.node.setup.host import software
from quorumlog.node.setup.host.machine import UNITS, Machine, SetupFailed, link, run, say, write
from quorumlog.node.setup.host.program import program

EXTRAS: Final = ("node", "otel", "top", "console", "mirror", "s3")
_OPTIONAL_EXTRAS: Final = {"schemas": "confluent_kafka", "zmq": "zmq", "arrow": "pyarrow", "completion": "shtab"}
"""Installed if the running release has the package."""
_SITE: Final = "lib/python*/site-packages"
_COMPLETE: Final = "complete"
_RELEASED_UNITS: Final = frozenset(
    "7ca2bccd084ec6e6 911c3d4c65f75b41 98976ab6f52dc12f 6e1b427f7b8f2433 3bc53bf7a2e0609c d55f4b7deb84cb3e".split()  # noqa: SIM905
)
"""SHA-256 prefixes of the units of releases up to 0.5, which were copied by hand."""
_PRINT_PROGRAM: Final = (
    "import sys; from quorumlog.node.setup.host.program import program; open(sys.argv[1], 'wb').write(program())"
)


def version(release: Path) -> str:
    found = next(release.glob(f"{_SITE}/quorumlog-*.dist-info"), None)
    return found.stem.removeprefix("quorumlog-") if found else "unknown"


def python_of(release: Path) -> Path:
    return release / "bin/python"


class Releases:
    """Installs releases beside each other, and chooses the one that runs."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._previous = machine.releases / "previous"

    @property
    def current(self) -> Path | None:
        return _release_at(self._machine.current)

    @property
    def previous(self) -> Path | None:
        """The release that ran before the last upgrade."""
        return _release_at(self._previous)

    def install(self, sources: Sequence[Path]) -> Path:
        """Install a release without using it, and return its folder. A failure leaves nothing of it."""
        machine = self._machine
        with tempfile.TemporaryDirectory() as scratch:
            (wheels := Path(scratch, "wheels")).mkdir()
            self.create_environment(tools := Path(scratch, "tools"))
            software.gather(sources, wheels, python_of(tools))
            wheel = software.best_wheel(wheels, python_of(tools))
            release = machine.releases / software.release_name(wheel)
            if not (release / _COMPLETE).exists():
                shutil.rmtree(release, ignore_errors=True)
                try:
                    self._fill(release, wheel)
                except BaseException:
                    shutil.rmtree(release, ignore_errors=True)
                    raise
        return release

    def create_environment(self, folder: Path) -> None:
        run(f"cannot create a virtual environment in {folder}", self._machine.python, "-I", "-m", "venv", folder)

    def _fill(self, release: Path, wheel: Path) -> None:
        name = f"quorumlog {software.version_of(wheel)}"
        current = self.current
        say(f"installing {name} into {release}")
        units = software.units_of(wheel)
        if not (units or current):
            raise SetupFailed(f"the wheel of {name} has no systemd units: install that release from a clone")
        kept = (extra for extra, one in _OPTIONAL_EXTRAS.items() if current and any(current.glob(f"{_SITE}/{one}")))
        extras = ",".join((*EXTRAS, *kept))
        self.create_environment(release)
        failure = (
            f"cannot install {name}. Without an index, give it the wheels that this makes in a clone, with the "
            f"host's Python and processor: pip wheel --wheel-dir wheels '.[{extras}]'\npip says"
        )
        pip = str(python_of(release)), "-I", "-m", "pip", "install", *software.index_options(wheel.parent)
        run(failure, *pip, f"{wheel}[{extras}]")
        run(f"{name} cannot be loaded", python_of(release), "-I", "-c", "import quorumlog.node.server")
        for unit, content in units.items():
            write(release / "units" / unit, content, 0o644)
        os.sync()
        (release / _COMPLETE).touch()

    def adopt(self) -> None:
        """Move a release that was installed by hand to the others. No node may be running."""
        current = self._machine.current
        if current.is_symlink() or not current.is_dir():
            return
        release = Path(tempfile.mkdtemp(prefix=f"{version(current)}-", dir=self._machine.releases))
        current.rename(release)
        link(current, release)
        for unit in UNITS:
            if (path := self._machine.units / unit).exists() and _is_released(content := path.read_bytes()):
                write(release / "units" / unit, content, 0o644)
        if (command := release / "bin/quorumlog").exists():  # or a process would load from whichever release is current
            write(command, command.read_bytes().replace(bytes(current / "bin"), bytes(release / "bin")), 0o755)

    def use(self, release: Path) -> None:
        """Make it the current release, with its units. No node may be running."""
        machine = self._machine
        link(machine.current, release)
        link(machine.command, machine.current / "bin/quorumlog")
        for unit in UNITS:
            if not (shipped := release / "units" / unit).exists():
                continue
            if (path := machine.units / unit).exists() and path.read_bytes() == shipped.read_bytes():
                continue  # systemd would take a new file for a change
            if path.exists() and not self._is_shipped(path):
                say(f"keeping {path}, which you have changed; this release's own is {shipped}")
            else:
                write(path, shipped.read_bytes(), 0o644)

    def _is_shipped(self, unit: Path) -> bool:
        known = (one.read_bytes() for one in self._machine.releases.glob(f"*/units/{unit.name}"))
        return not unit.is_symlink() and (unit.read_bytes() in known or _is_released(unit.read_bytes()))

    def remember(self, previous: Path) -> None:
        """Set the release to go back to."""
        link(self._previous, previous)

    def tidy(self) -> None:
        """Delete all releases but the current and the previous one."""
        for folder in self._machine.releases.iterdir():
            if folder.is_dir() and folder.resolve() not in (self.current, self.previous):
                shutil.rmtree(folder, ignore_errors=True)

    def install_program(self, release: Path) -> None:
        """Put that release's `quorumlog-host` on the PATH. If it has none, this one must outlast it."""
        path = self._machine.installer
        if any(release.glob(f"{_SITE}/quorumlog/node/setup/host")):
            with tempfile.NamedTemporaryFile() as file:
                run(f"cannot write {path}", python_of(release), "-I", "-c", _PRINT_PROGRAM, file.name)
                content = file.read()
        else:
            content = program()
        # The machine's python3 may be too old.
        write(path, b"#!%s\n%s" % (bytes(self._machine.python), content.partition(b"\n")[2]), 0o755)


def _release_at(path: Path) -> Path | None:
    return path.resolve() if (path / "bin/quorumlog").exists() else None


def _is_released(unit: bytes) -> bool:
    return hashlib.sha256(unit).hexdigest()[:16] in _RELEASED_UNITS
