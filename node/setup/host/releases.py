"""Installs releases of quorumlog side by side on a host, so that an upgrade or a rollback only changes a link.

A *release* here is a virtual environment with quorumlog, its dependencies and a Python. Its folder's name has a hash of
all three, and it never changes once it is complete. One link names the *current* release, which the nodes run, and
another the *previous* one, to which a rollback goes. A *unit* is a systemd unit file.

The *host command* is `quorumlog-host`: this package as a zip application, which `program()` builds.
"""

import hashlib
import os
import re
import shlex
import shutil
import tempfile
from pathlib import Path
from typing import Final

from quorumlog.common.files import exists, is_folder
from quorumlog.node.setup.host import software
from quorumlog.node.setup.host.dependencies import Dependencies, SoftwareChoice
from quorumlog.node.setup.host.environments import python_of, python_series, site_of, version
from quorumlog.node.setup.host.machine import UNITS, Machine, SetupFailed, link, run, say, write

EXTRAS: Final = ("node", "otel", "top", "console", "mirror", "s3", "arrow", "schemas")
"""The extras (groups of optional dependencies) of quorumlog that every host gets."""
_OPTIONAL_EXTRAS: Final = {"iceberg": "pyiceberg", "zmq": "zmq", "completion": "shtab"}
"""Further extras, each with a module that it brings. One is installed if the release being replaced has that module."""
_OLDEST_RELEASE: Final = (0, 8)  # until 0.10
"""The oldest that this installer installs. It upgrades a host from any release."""
_COMPLETE_MARKER: Final = "complete"
"""An empty file in a release's folder, written when its installation has finished."""
_OLD_UNIT_HASHES: Final = frozenset(
    "7ca2bccd084ec6e6 911c3d4c65f75b41 98976ab6f52dc12f 6e1b427f7b8f2433 3bc53bf7a2e0609c d55f4b7deb84cb3e".split()  # noqa: SIM905
)
"""SHA-256 prefixes of the units of releases up to 0.5. Operators copied those by hand, so the folder of
releases may have no original to compare with."""
_WRITE_HOST_COMMAND_SCRIPT: Final = (
    "import sys; from quorumlog.node.setup.host.program import program; open(sys.argv[1], 'wb').write(program())"
)
_LAUNCHER: Final = """#!/bin/sh
{python} -c '' 2>/dev/null && exec {python} "$0" "$@"
exec python3 "$0" "$@"
"""
"""The shell script before the host command's archive. It prefers the nodes' Python, which may not be on the PATH.
If that is gone, start.py looks for another."""


def works(release: Path) -> bool:
    """Whether the release's Python starts and can import the node. An upgrade of the OS may have removed it."""
    try:
        _check_loads(release)
    except SetupFailed:
        return False
    return True


def check_not_too_old(release_version: str, fix: str) -> None:
    """Raise SetupFailed with the advice `fix` if this installer cannot run nodes of that version."""
    if tuple(map(int, re.findall(r"\d+", release_version)[:2])) < _OLDEST_RELEASE:
        needed = ".".join(map(str, _OLDEST_RELEASE))
        message = f"quorumlog {release_version} is too old for this installer, which needs {needed} or later"
        raise SetupFailed(f"{message}: {fix}")


def _check_loads(release: Path) -> None:
    run(
        f"quorumlog {version(release)} cannot be loaded", python_of(release), "-I", "-c", "import quorumlog.node.server"
    )


def _is_usable(release: Path) -> bool:
    return exists(release / _COMPLETE_MARKER) and works(release)


def _extras(base: Path | None) -> list[str]:
    """The extras to install: the standard ones, and the optional ones that the release `base` has."""
    kept = (extra for extra, module in _OPTIONAL_EXTRAS.items() if base and exists(site_of(base) / module))
    return [*EXTRAS, *kept]


def _short_hash(contents: object) -> str:
    return hashlib.sha256(repr(contents).encode()).hexdigest()[:8]


class Releases:
    """Installs releases beside each other, and chooses the one that runs."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._previous_link = machine.releases / "previous"

    @property
    def current(self) -> Path | None:
        return _release_at(self._machine.current)

    @property
    def previous(self) -> Path | None:
        """The release that ran before the last upgrade."""
        return _release_at(self._previous_link)

    def install(self, choice: SoftwareChoice, base: Path | None = None) -> Path:
        """Install a release without using it, and return its folder. A failure leaves nothing of it.

        Whatever `choice` does not name, even quorumlog itself, comes from the release `base`, by default the current
        one.
        """
        base = base or self.current
        keeps_quorumlog = not software.has_quorumlog(choice.sources)
        with tempfile.TemporaryDirectory() as scratch:
            tools = Path(scratch, "tools")  # a temporary environment, to run pip in
            wheels = Path(scratch, "wheels")
            wheels.mkdir()
            self.create_environment(tools)

            # Get a wheel of quorumlog: from the sources, or by packing the files of `base` again.
            software.gather(choice.sources, wheels, python_of(tools))
            if keeps_quorumlog:
                assert base is not None, "callers check that a first installation names quorumlog"
                software.repack(site_of(base), wheels)
            wheel = software.best_wheel(wheels, python_of(tools))
            check_not_too_old(software.version_of(wheel), "name a newer clone or wheel")

            # Choose the dependencies, and name the release after all that it will contain.
            dependencies = Dependencies(wheel, _extras(base), tools)
            dependencies.choose(choice, base, keeps_quorumlog=keeps_quorumlog)
            contents = (
                software.digest_of(wheel),
                dependencies.resolve(),
                str(self._machine.python),
                python_series(tools),
            )
            release = self._folder_for(f"{software.version_of(wheel)}-{_short_hash(contents)}")

            # Install it, unless the same release is there already.
            if not _is_usable(release):
                shutil.rmtree(release, ignore_errors=True)
                try:
                    self._install_into(release, wheel, dependencies)
                except BaseException:
                    shutil.rmtree(release, ignore_errors=True)
                    raise
        return release

    def _folder_for(self, name: str) -> Path:
        """Return a folder that already has a working release of this name, or else one to install it into.

        The current or previous release is never overwritten, even if it is broken, because its replacement may fail.
        So there are three candidates: the name itself, and the name with -2 or -3.
        """
        protected = self.current, self.previous
        folders = [self._machine.releases / f"{name}{suffix}" for suffix in ("", "-2", "-3")]
        for folder in folders:
            if _is_usable(folder):
                return folder
        return next(folder for folder in folders if folder.resolve() not in protected)

    def create_environment(self, folder: Path) -> None:
        run(f"cannot create a virtual environment in {folder}", self._machine.python, "-I", "-m", "venv", folder)

    def _install_into(self, release: Path, wheel: Path, dependencies: Dependencies) -> None:
        name = f"quorumlog {software.version_of(wheel)}"
        say(f"installing {name} into {release}")
        self.create_environment(release)
        dependencies.install(release)
        _check_loads(release)
        for unit, content in software.units_of(wheel).items():
            write(release / "units" / unit, content, 0o644)
        os.sync()
        (release / _COMPLETE_MARKER).touch()

    def adopt_manual_installation(self) -> None:
        """If the current release was installed by hand, move it among the others. No node may be running.

        Such a release is a real folder where the link to the current release belongs.
        """
        current = self._machine.current
        if current.is_symlink() or not is_folder(current):
            return
        release = Path(tempfile.mkdtemp(prefix=f"{version(current)}-", dir=self._machine.releases))
        current.rename(release)
        link(current, release)
        # Keep its units with it, for a rollback, unless the operator has changed them.
        for unit in UNITS:
            path = self._machine.units / unit
            if exists(path) and _is_unit_of_old_release(content := path.read_bytes()):
                write(release / "units" / unit, content, 0o644)
        # Point the command at its own Python. Through the link, it would load whichever release is current.
        command = release / "bin/quorumlog"
        if exists(command):
            write(command, command.read_bytes().replace(bytes(current / "bin"), bytes(release / "bin")), 0o755)

    def use(self, release: Path) -> None:
        """Make it the current release, with its units. No node may be running."""
        machine = self._machine
        link(machine.current, release)
        link(machine.command, machine.current / "bin/quorumlog")
        for unit in UNITS:
            shipped = release / "units" / unit
            if not exists(shipped):
                continue
            path = machine.units / unit
            if exists(path) and path.read_bytes() == shipped.read_bytes():
                continue  # writing it again would make systemd report a changed unit
            if exists(path) and not self._is_shipped(path):
                say(f"keeping {path}, which you have changed; this release's own is {shipped}")
            else:
                write(path, shipped.read_bytes(), 0o644)

    def _is_shipped(self, unit: Path) -> bool:
        """Whether an installed unit is as some release has shipped it, without changes by the operator."""
        known = (one.read_bytes() for one in self._machine.releases.glob(f"*/units/{unit.name}"))
        return not unit.is_symlink() and (unit.read_bytes() in known or _is_unit_of_old_release(unit.read_bytes()))

    def set_previous(self, release: Path) -> None:
        """Set the release to which a rollback goes."""
        link(self._previous_link, release)

    def delete_unused(self) -> None:
        """Delete all releases but the current and the previous one."""
        for folder in self._machine.releases.iterdir():
            if folder.is_dir() and folder.resolve() not in (self.current, self.previous):
                shutil.rmtree(folder, ignore_errors=True)

    def install_host_command(self, release: Path) -> None:
        """Install the command `quorumlog-host` from this release."""
        path = self._machine.installer
        with tempfile.NamedTemporaryFile() as file:
            run(f"cannot write {path}", python_of(release), "-I", "-c", _WRITE_HOST_COMMAND_SCRIPT, file.name)
            content = file.read()
        launcher = _LAUNCHER.format(python=shlex.quote(str(self._machine.python)))
        _shebang, _, archive = content.partition(b"\n")
        write(path, os.fsencode(launcher) + archive, 0o755)

    @property
    def has_host_command(self) -> bool:
        """Whether `quorumlog-host` is installed and begins with _LAUNCHER. Release 0.6 installed it without that."""
        path = self._machine.installer
        return exists(path) and path.read_bytes().startswith(b"#!/bin/sh\n")


def _release_at(path: Path) -> Path | None:
    """The real folder of the release that `path` leads to; None if there is no release."""
    return path.resolve() if exists(path / "bin/quorumlog") else None


def _is_unit_of_old_release(unit: bytes) -> bool:
    return hashlib.sha256(unit).hexdigest()[:16] in _OLD_UNIT_HASHES
