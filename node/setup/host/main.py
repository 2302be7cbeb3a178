"""The command line of the installer on a host.

As `quorumlog-host`, it upgrades, repairs and rolls back. The same program with a manifest in its archive is a *bundle*,
which installs that host's nodes.
"""

import argparse
import fcntl
import os
import re
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from quorumlog.common.units import UnitInvalid, parse_duration
from quorumlog.node.setup.host.bundle import install_bundle
from quorumlog.node.setup.host.dependencies import SoftwareChoice
from quorumlog.node.setup.host.machine import Machine, SetupFailed, say
from quorumlog.node.setup.host.program import MANIFEST, NAME
from quorumlog.node.setup.host.switching import RunOptions, migrate, repair, roll_back, upgrade

TIMEOUT_SECONDS: Final = 600.0
_SOURCES_HELP: Final = "a clone, a wheel, or a folder of wheels; with the wheels of all dependencies, no index is used"


def main(argv: Sequence[str], machine: Machine | None = None) -> int:
    """Run the program whose path is `argv[0]`, and return its exit code."""
    machine = machine or Machine()
    path = Path(argv[0])
    parser = _bundle_parser(path) if _is_bundle(path) else _parser()
    arguments = parser.parse_args(argv[1:])
    options = RunOptions(arguments.timeout, arguments.force)
    try:
        if missing := list(machine.missing_prerequisites()):
            raise SetupFailed("\n  ".join(["nothing was changed, because", *missing]))
        with _installation_lock(machine):
            if arguments.command == "upgrade" and arguments.migrate:
                migrate(machine, _choice(arguments), options)
            elif arguments.command == "upgrade":
                upgrade(machine, _choice(arguments), options)
            elif arguments.command == "repair":
                repair(machine, _choice(arguments), options)
            elif arguments.command == "rollback":
                roll_back(machine, options)
            else:
                install_bundle(machine, path, _choice(arguments), options, rejoin=arguments.rejoin)
    except (SetupFailed, OSError) as error:
        say(f"{NAME}: {error}", error=True)
        return 1
    except zipfile.BadZipFile as error:
        say(f"{NAME}: a bundle or wheel is damaged ({error}): copy it again", error=True)
        return 1
    except KeyboardInterrupt:
        say(f"{NAME}: interrupted; run it again to continue", error=True)
        return 130
    return 0


def _choice(arguments: argparse.Namespace) -> SoftwareChoice:
    return SoftwareChoice(arguments.sources, arguments.requirements, arguments.newest)


def _is_bundle(path: Path) -> bool:
    if not zipfile.is_zipfile(path):
        return False
    with zipfile.ZipFile(path) as archive:
        return MANIFEST in archive.namelist()


@contextmanager
def _installation_lock(machine: Machine) -> Iterator[None]:
    """Keep a second installer from running at the same time, and set the umask for the block."""
    path = machine.root / f"run/{NAME}.lock"
    path.touch(0o600)
    mask = os.umask(0o022)  # the service must be able to read what root installs
    try:
        with path.open() as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise SetupFailed("another installation is running on this machine: wait until it ends") from None
            yield
    finally:
        os.umask(mask)


class _Parser(argparse.ArgumentParser):
    """Takes no abbreviated flags, nor do its subcommands: `--m` must not begin a migration."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(allow_abbrev=False, **settings)


def _bundle_parser(path: Path) -> argparse.ArgumentParser:
    help_text = "Set up this host's quorumlog nodes, or renew their certificates. It is safe to repeat."
    parser = _Parser(prog=path.name, description=help_text)
    help_text = f"install this, not the software in the bundle: {_SOURCES_HELP}"
    parser.add_argument(
        "--from", dest="sources", type=Path, action="append", default=[], metavar="PATH", help=help_text
    )
    _add_version_options(parser)
    help_text = "on a host that was removed from its cluster: move the old nodes' settings and data aside"
    parser.add_argument("--rejoin", action="store_true", help=help_text)
    parser.set_defaults(command="install")
    _add_timeout_and_force(parser, "; accept a host name that is not this machine's, and an older bundle")
    return parser


def _parser() -> argparse.ArgumentParser:
    """The arguments of `quorumlog-host`."""
    help_text = "Change the quorumlog release on this host. Only --migrate raises the feature level."
    parser = _Parser(prog=NAME, description=help_text)
    commands = parser.add_subparsers(dest="command", metavar="COMMAND", required=True)
    upgrading = commands.add_parser("upgrade", help="install a release, and restart the nodes when that is safe")
    repairing = commands.add_parser("repair", help="install the current release again if its Python is gone")
    help_text = f"{_SOURCES_HELP}. Without quorumlog among them, it and the other dependencies stay as they are"
    for command in upgrading, repairing:
        command.add_argument("sources", type=Path, nargs="*", metavar="PATH", help=help_text)
        _add_version_options(command)
        _add_timeout_and_force(command)
    help_text = "for data below feature level 14: the cluster stops until most hosts have run this; no way back"
    upgrading.add_argument("--migrate", action="store_true", help=help_text)
    _add_timeout_and_force(commands.add_parser("rollback", help="go back to the release from before the last upgrade"))
    return parser


def _add_version_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--with",
        dest="requirements",
        type=_requirement,
        action="append",
        default=[],
        metavar="PACKAGE==VERSION",
        help="another version of a dependency, from the index; repeatable",
    )
    parser.add_argument("--newest", action="store_true", help="the newest dependencies, in place of the tested ones")


def _requirement(text: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][\w.-]*(\s*[<>=!~]=?[\w.+*!<>=~, ]+)?", text.strip()) or text.endswith(".whl"):
        raise argparse.ArgumentTypeError(f"{text!r} is not PACKAGE==VERSION; name a wheel without --with")
    return text.strip()


def _add_timeout_and_force(parser: argparse.ArgumentParser, more_force_help: str = "") -> None:
    help_text = "how long to wait for the other nodes, and then for this host's (default 10m)"
    parser.add_argument("--timeout", type=duration, default=TIMEOUT_SECONDS, metavar="DURATION", help=help_text)
    parser.add_argument(
        "--force", action="store_true", help=f"restart even if other nodes are not ready{more_force_help}"
    )


def duration(text: str) -> float:
    """Parse the argument of `--timeout`."""
    try:
        return parse_duration(text)
    except UnitInvalid as error:
        raise argparse.ArgumentTypeError(str(error)) from None
