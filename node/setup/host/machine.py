"""The machine that is being set up: its files, programs and systemd."""

from __future__ import annotations

import grp
import importlib.util
import os
import pwd
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from quorumlog.proto.text import printable

USER: Final = "quorumlog"
UNITS: Final = ("quorumlog.service", "quorumlog@.service")
_SHOWN_LINES: Final = 15


class SetupFailed(Exception):
    """A step was refused or has failed. The message names the cause and the fix."""


def say(text: str, *, error: bool = False) -> None:
    """Print. A closed terminal must not stop the work between the stop and the start of a node."""
    with suppress(OSError):
        print(*map(printable, text.split("\n")), sep="\n", file=sys.stderr if error else sys.stdout, flush=True)


def pause(seconds: float) -> None:
    threading.Event().wait(seconds)


def run(failure: str, *command: str | Path, variables: Mapping[str, str] | None = None, **options: Any) -> str:
    """Return a program's output. Raises SetupFailed, with `failure` and the end of that output."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "QUORUMLOG_"))}
    try:
        done = subprocess.run(
            command,
            env=inherited | dict(variables or {}),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            check=False,
            **options,
        )
    except OSError as error:
        raise SetupFailed(f"{failure}: cannot run {command[0]}: {error.strerror}") from error
    if done.returncode:
        lines = (done.stderr.strip() or done.stdout.strip()).splitlines()[-_SHOWN_LINES:]
        raise SetupFailed("\n  ".join([f"{failure}:", *lines]))
    return str(done.stdout)


def write(path: Path, content: bytes, mode: int, group: int = -1) -> None:
    """Replace a file atomically and durably. It is private until it has its group and mode."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", delete=False) as file:
        file.write(content)
        file.flush()
        os.fchown(file.fileno(), -1, group)
        os.fchmod(file.fileno(), mode)
        os.fsync(file.fileno())
    os.replace(file.name, path)


def link(path: Path, target: Path) -> None:
    """Replace a symbolic link atomically."""
    path.parent.mkdir(parents=True, exist_ok=True)
    (new := path.with_name(f".{path.name}.new")).unlink(missing_ok=True)
    new.symlink_to(target)
    os.replace(new, path)


class Machine:
    """A Linux machine with systemd. All paths are below `root`."""

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root
        self.settings = root / "etc/quorumlog"
        self.units = root / "etc/systemd/system"
        self.state = root / "var/lib/quorumlog"
        self.current = root / "opt/quorumlog"
        """A link to the release that runs. After an installation by hand, it is that release's folder."""
        self.releases = root / "opt/quorumlog-releases"
        self.command = root / "usr/local/bin/quorumlog"
        self.installer = root / "usr/local/sbin/quorumlog-host"
        self.python = Path(sys.executable).resolve()

    def lacks(self) -> Iterator[str]:
        """Describe each missing prerequisite."""
        if os.geteuid():
            yield "it needs root: run it with sudo"
        if not (importlib.util.find_spec("ensurepip") and importlib.util.find_spec("venv")):
            yield f"Python lacks its venv module: apt install python3.{sys.version_info.minor}-venv"
        if self.python.parts[1] in ("home", "root", "tmp"):
            yield f"the service cannot see {self.python}: run this with /usr/bin/python3 (apt install python3)"
        if not self._program("useradd"):
            yield "useradd is missing: apt install passwd"
        if not (self._program("systemctl") and (self.root / "run/systemd/system").is_dir()):
            yield "systemd is not running: apt install systemd-sysv, and reboot"

    def _program(self, name: str) -> str | None:
        return shutil.which(name, path=f"{os.environ.get('PATH', os.defpath)}:/usr/sbin")  # `su` leaves that out

    def add_user(self) -> None:
        """Create the service's user, unless it exists."""
        with suppress(KeyError):
            pwd.getpwnam(USER)
            return
        group = f"--gid={USER}" if any(one.gr_name == USER for one in grp.getgrall()) else "--user-group"
        options = "--system", group, f"--home-dir={self.state}", "--shell=/usr/sbin/nologin"
        run(f"cannot create the user {USER}", self._program("useradd") or "useradd", *options, USER)

    @property
    def group(self) -> int:
        """The id of the service's group."""
        return grp.getgrnam(USER).gr_gid

    def run_as_service(self, failure: str, *command: str | Path, variables: Mapping[str, str]) -> str:
        """Like `run`, with the node's permissions."""
        groups = os.getgrouplist(USER, self.group)
        return run(failure, *command, variables=variables, user=USER, group=USER, extra_groups=groups, cwd="/")

    def _systemctl(self, *arguments: str) -> str:
        return run(f"systemctl {' '.join(arguments)} has failed", "systemctl", *arguments)

    def _show(self, unit: str, name: str) -> str:
        return self._systemctl("show", "--value", f"--property={name}", unit).strip()

    def is_enabled(self, unit: str) -> bool:
        return self._show(unit, "UnitFileState") == "enabled"

    def is_running(self, unit: str) -> bool:
        """False also while systemd waits to start it again after a failure."""
        state = self._show(unit, "SubState")
        return state in ("start", "running", "reload") or bool(self._show(unit, "Job") and state == "dead")

    def start(self, units: Sequence[str]) -> None:
        """Start the units, now and at each boot, without waiting for them."""
        self._systemctl("daemon-reload")
        self._systemctl("enable", *units)
        self._systemctl("start", "--no-block", *units)

    def stop(self, units: Sequence[str]) -> None:
        self._systemctl("stop", *units)

    def restart_mirrors(self) -> None:
        self._systemctl("try-restart", "quorumlog-mirror@*")
