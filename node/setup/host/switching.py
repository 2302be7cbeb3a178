"""Upgrades, repairs and rolls back a host: restarts its nodes with another release (releases.py) or other settings.

If a node then exits, the change is undone. A *release* is a virtual environment with quorumlog. The host keeps two: the
*current* one, and the *previous* one, to which a rollback goes.
"""

import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from quorumlog.node.setup.host import software
from quorumlog.node.setup.host.dependencies import SoftwareChoice
from quorumlog.node.setup.host.environments import changed_versions, version
from quorumlog.node.setup.host.machine import Machine, SetupFailed, say
from quorumlog.node.setup.host.nodes import Node, begin_migration, check_runs, nodes_of
from quorumlog.node.setup.host.readiness import NodeExited, wait_until_ready, wait_until_safe
from quorumlog.node.setup.host.releases import Releases, check_not_too_old, works


@dataclass(frozen=True, slots=True)
class RunOptions:
    """The options `--timeout` and `--force`."""

    timeout_seconds: float
    """How long each wait may take."""
    force: bool = False
    """Stop this host's nodes without waiting until that is safe. It also overrides some checks of a bundle."""


def upgrade(machine: Machine, choice: SoftwareChoice, options: RunOptions) -> None:
    """Install a release, and restart the nodes with it."""
    _install_and_switch(machine, choice, options, sets_previous=True)
    say("Next: do the same on each other host.")
    if software.has_quorumlog(choice.sources):  # a change of dependencies alone brings no new feature level
        say("When you are sure that you will not go back (quorumlog-host rollback),")
        say("raise the feature level with: quorumlog cluster upgrade")


def migrate(machine: Machine, choice: SoftwareChoice, options: RunOptions) -> None:
    """Like `upgrade`, for data below feature level 14. It waits for no other host, and cannot be undone."""
    releases = Releases(machine)
    nodes = _installed_nodes(machine)
    release = _install(machine, choice)
    for node in nodes:
        check_runs(machine, release, node, migrate=True)

    def change() -> None:
        # In this order, an interrupted run leaves nodes that exit and name this command.
        _ReleaseChange(machine, release, sets_previous=releases.current != release.resolve()).apply()
        for node in nodes:
            begin_migration(machine, release, node)

    say(f"restarting {', '.join(node.unit for node in nodes)}")
    _while_stopped(machine, nodes, change)
    releases.install_host_command(release)
    releases.delete_unused()
    wait_until_ready(machine, nodes, options.timeout_seconds, or_migrating=True)
    machine.restart_mirrors_and_archivers()
    say(f"quorumlog {version(release)} runs {', '.join(node.name for node in nodes)}")
    say("Next: do the same on each other host. The nodes serve again once most of them have this release.")
    say("Then raise the feature level with: quorumlog cluster upgrade")


def repair(machine: Machine, choice: SoftwareChoice, options: RunOptions) -> None:
    """If the current release no longer runs, install it again for this Python. The previous release stays."""
    nodes = _installed_nodes(machine)
    current = Releases(machine).current
    assert current is not None, "checked by _installed_nodes"
    if works(current):
        say(f"{current} needs no repair; to change it, use `quorumlog-host upgrade`")
        # With the current release, this only starts the nodes, and waits until they are ready.
        _switch(machine, nodes, current, options, sets_previous=False)
    else:
        say(f"{current} no longer runs: installing it again, for {machine.python}")
        _install_and_switch(machine, choice, options, sets_previous=False)


def roll_back(machine: Machine, options: RunOptions) -> None:
    """Restart the nodes with the release from before the last upgrade."""
    nodes = _installed_nodes(machine)
    releases = Releases(machine)
    previous = releases.previous
    if previous is None:
        raise SetupFailed("no earlier release is kept here: name its clone or wheels in `quorumlog-host upgrade`")
    check_not_too_old(version(previous), "there is no way back from a migration")
    if not works(previous):
        say(f"{previous} no longer runs: installing it again, for {machine.python}")
        previous = releases.install(SoftwareChoice(), base=previous)
        releases.set_previous(previous)
    _switch(machine, nodes, previous, options, sets_previous=False)
    say("Next: do the same on each other host.")


def _install(machine: Machine, choice: SoftwareChoice) -> Path:
    """Install a release beside the current one, and say how the two differ."""
    releases = Releases(machine)
    software.check_sources(choice.sources, needs_quorumlog=False)
    release = releases.install(choice)
    assert releases.current is not None, "checked by _installed_nodes"
    for change in changed_versions(releases.current, release):
        say(f"  {change}")
    return release


def _install_and_switch(machine: Machine, choice: SoftwareChoice, options: RunOptions, *, sets_previous: bool) -> None:
    releases = Releases(machine)
    nodes = _installed_nodes(machine)
    release = _install(machine, choice)
    _switch(machine, nodes, release, options, sets_previous=sets_previous)
    releases.install_host_command(release)
    releases.delete_unused()


def _installed_nodes(machine: Machine) -> list[Node]:
    """Return the host's nodes. Raises SetupFailed if it has none, or no current release."""
    nodes = [] if Releases(machine).current is None else nodes_of(machine)
    if not nodes:
        raise SetupFailed("no node is set up as a service here: run this host's bundle from `quorumlog setup create`")
    return nodes


def _switch(
    machine: Machine, nodes: Sequence[Node], release: Path, options: RunOptions, *, sets_previous: bool
) -> None:
    """Restart the nodes with an installed release. With `sets_previous`, the current one becomes the previous one."""
    change = _ReleaseChange(machine, release, sets_previous=sets_previous)
    if Releases(machine).current == release.resolve():  # an earlier run may have been interrupted
        say("this release is the current one already, with the same dependencies and Python")
        machine.start([node.unit for node in nodes])
        wait_until_ready(machine, nodes, options.timeout_seconds)
    else:
        # Fail before any node is stopped if the release would refuse a node's settings or data.
        for node in nodes:
            check_runs(machine, release, node)
        restart(machine, nodes, release, change.apply, change.undo, options)
        machine.restart_mirrors_and_archivers()
    say(f"quorumlog {version(release)} runs {', '.join(node.name for node in nodes)}")


class _ReleaseChange:
    """Changes the links to the releases, while the nodes are stopped."""

    def __init__(self, machine: Machine, release: Path, *, sets_previous: bool) -> None:
        self._releases = Releases(machine)
        self._release = release
        self._sets_previous = sets_previous

        # What `undo` goes back to.
        self._old_current = self._releases.current
        self._old_previous = self._releases.previous

    def apply(self) -> None:
        releases = self._releases
        releases.adopt_manual_installation()
        self._old_current = releases.current  # its folder has just moved, if it was installed by hand
        if self._sets_previous and self._old_current is not None:
            releases.set_previous(self._old_current)
        releases.use(self._release)

    def undo(self) -> None:
        assert self._old_current is not None, "a host with nodes has a current release"
        self._releases.use(self._old_current)
        # If there was no previous release, name the current one, so that a rollback changes nothing.
        self._releases.set_previous(self._old_previous or self._old_current)


def restart(
    machine: Machine,
    nodes: Sequence[Node],
    release: Path,
    change: Callable[[], None],
    undo: Callable[[], None],
    options: RunOptions,
) -> None:
    """Stop the nodes when that is safe, call `change`, and wait until they are ready. If one exits, call `undo`.

    They stop together, because they share the release. Placement keeps a partition's replicas on different hosts.
    `release` is the one that they will run. It is also used to list the members, because the old one may be broken.
    """
    if not options.force:
        wait_until_safe(machine, release, nodes, options.timeout_seconds)

    say(f"restarting {', '.join(node.unit for node in nodes)}")
    try:
        _while_stopped(machine, nodes, change)
        wait_until_ready(machine, nodes, options.timeout_seconds)
    except (NodeExited, OSError) as error:
        _while_stopped(machine, nodes, undo)
        wait_until_ready(machine, nodes, options.timeout_seconds)
        raise SetupFailed(f"{error}. The change was undone, and the nodes run as before") from error


def _while_stopped(machine: Machine, nodes: Sequence[Node], step: Callable[[], None]) -> None:
    units = [node.unit for node in nodes]
    with _uninterrupted():
        machine.stop(units)
        try:
            step()
        finally:
            machine.start(units)


@contextmanager
def _uninterrupted() -> Iterator[None]:
    """Ctrl-C or a lost SSH connection must not leave the nodes stopped."""
    numbers = signal.SIGHUP, signal.SIGINT, signal.SIGTERM
    handlers = [signal.signal(number, signal.SIG_IGN) for number in numbers]
    try:
        yield
    finally:
        for number, handler in zip(numbers, handlers, strict=True):
            signal.signal(number, handler)
