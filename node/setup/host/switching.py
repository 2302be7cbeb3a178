"""Upgrades, repairs and rolls back a host: restarts its nodes with another release (releases.py) or other settings.

If a node then exits, the change is undone. A *release* is a virtual environment with quorumlog. The host keeps two: the
*current* one, and the *previous* one, to which a rollback goes. A *bundle* is the file from `quorumlog setup create`
that has set up the host, and the *record* lists the settings that the last bundle has written.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from quorumlog.node.setup.host import settings, software
from quorumlog.node.setup.host.dependencies import SoftwareChoice
from quorumlog.node.setup.host.environments import changed_versions, version
from quorumlog.node.setup.host.machine import Machine, SetupFailed, say, write
from quorumlog.node.setup.host.nodes import Node, check_runs, nodes_of, read_record, read_settings, write_record
from quorumlog.node.setup.host.readiness import NodeExited, wait_until_ready, wait_until_safe
from quorumlog.node.setup.host.releases import Releases, works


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
    if not works(previous):
        say(f"{previous} no longer runs: installing it again, for {machine.python}")
        previous = releases.install(SoftwareChoice(), base=previous)
        releases.set_previous(previous)
    _switch(machine, nodes, previous, options, sets_previous=False)
    say("Next: do the same on each other host.")


def _install_and_switch(machine: Machine, choice: SoftwareChoice, options: RunOptions, *, sets_previous: bool) -> None:
    releases = Releases(machine)
    nodes = _installed_nodes(machine)
    software.check_sources(choice.sources, needs_quorumlog=False)
    release = releases.install(choice)
    assert releases.current is not None, "checked by _installed_nodes"
    for change in changed_versions(releases.current, release):
        say(f"  {change}")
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
    change = _ReleaseChange(machine, nodes, release, sets_previous=sets_previous)
    if Releases(machine).current == release.resolve():  # an earlier run may have been interrupted
        say("this release is the current one already, with the same dependencies and Python")
        machine.start([node.unit for node in nodes])
        wait_until_ready(machine, nodes, options.timeout_seconds)
    else:
        # Fail before any node is stopped if the release would refuse a node's settings or data.
        for node in nodes:
            check_runs(machine, release, node, change.new_texts[node.file])
        restart(machine, nodes, release, change.apply, change.undo, options)
        machine.restart_mirrors_and_archivers()
    say(f"quorumlog {version(release)} runs {', '.join(node.name for node in nodes)}")


class _ReleaseChange:
    """What changes on disk for another release, while the nodes are stopped: the links, and perhaps the settings.

    An older release refuses settings that it does not know. So those that a bundle has written are removed, from the
    nodes' files and from the record. A bundle that is run after the next upgrade restores them.
    """

    def __init__(self, machine: Machine, nodes: Sequence[Node], release: Path, *, sets_previous: bool) -> None:
        self._machine = machine
        self._releases = Releases(machine)
        self._release = release
        self._sets_previous = sets_previous

        # What `undo` goes back to.
        self._old_current = self._releases.current
        self._old_previous = self._releases.previous
        self._old_record = read_record(machine)
        self._old_texts = {node.file: read_settings(node.file) for node in nodes}

        unknown = settings.unknown_to(version(release))
        removals = dict.fromkeys(unknown)  # for `settings.merge`, a value of None means removal
        recorded = self._old_record["nodes"]
        self.new_texts = {
            file: settings.merge(text, before=recorded.get(file.name, {}), now=removals)
            for file, text in self._old_texts.items()
        }
        """The text that each node's settings file will have."""
        still_recorded = {
            file_name: {name: value for name, value in values.items() if name not in unknown}
            for file_name, values in recorded.items()
        }
        self._new_record = self._old_record | {"nodes": still_recorded}

    def apply(self) -> None:
        releases = self._releases
        releases.adopt_manual_installation()
        self._old_current = releases.current  # its folder has just moved, if it was installed by hand
        if self._sets_previous and self._old_current is not None:
            releases.set_previous(self._old_current)
        self._save_settings(self.new_texts, self._new_record)
        releases.use(self._release)

    def undo(self) -> None:
        assert self._old_current is not None, "a host with nodes has a current release"
        self._releases.use(self._old_current)
        # If there was no previous release, name the current one, so that a rollback changes nothing.
        self._releases.set_previous(self._old_previous or self._old_current)
        self._save_settings(self._old_texts, self._old_record)

    def _save_settings(self, texts: dict[Path, str], record: object) -> None:
        """Write the files that this change affects, and the record if there are any."""
        affected = [file for file in texts if self.new_texts[file] != self._old_texts[file]]
        for file in affected:
            write(file.resolve(), texts[file].encode(), 0o640, self._machine.group)
        if affected:
            write_record(self._machine, record)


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
    units = [node.unit for node in nodes]
    if not options.force:
        wait_until_safe(machine, release, nodes, options.timeout_seconds)

    def while_stopped(step: Callable[[], None]) -> None:
        with _uninterrupted():
            machine.stop(units)
            try:
                step()
            finally:
                machine.start(units)

    say(f"restarting {', '.join(units)}")
    try:
        while_stopped(change)
        wait_until_ready(machine, nodes, options.timeout_seconds)
    except (NodeExited, OSError) as error:
        while_stopped(undo)
        wait_until_ready(machine, nodes, options.timeout_seconds)
        raise SetupFailed(f"{error}. The change was undone, and the nodes run as before") from error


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
