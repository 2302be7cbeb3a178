"""Upgrades, repairs and rolls back a host: restarts its nodes with another release (releases.py) or other settings.

If a node then exits, the change is undone. A *release* is a virtual environment with quorumlog. A *bundle* is the
installer that has set up the host, and the *record* lists the settings that the last bundle has written.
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
class Patience:
    """The options `--timeout` and `--force`."""

    seconds: float
    """How long each wait may take."""
    force: bool = False
    """Stop this host's nodes without waiting until that is safe. It also overrides some checks of a bundle."""


def upgrade(machine: Machine, choice: SoftwareChoice, patience: Patience) -> None:
    """Install a release, and restart the nodes with it."""
    _install_and_switch(machine, choice, patience, remember=True)
    say("Next: do the same on each other host.")
    if software.has_release(choice.sources):
        say("When you are sure that you will not go back (quorumlog-host rollback),")
        say("raise the feature level with: quorumlog cluster upgrade")


def repair(machine: Machine, choice: SoftwareChoice, patience: Patience) -> None:
    """If the current release no longer runs, install it again for this Python. The rollback target stays."""
    nodes = _installed_nodes(machine)
    current = Releases(machine).current
    assert current is not None
    if works(current):
        say(f"{current} needs no repair; to change it, use `quorumlog-host upgrade`")
        # With the current release, this only starts the nodes, and waits until they are ready.
        _switch(machine, nodes, current, patience, remember=False)
    else:
        say(f"{current} no longer runs: installing it again, for {machine.python}")
        _install_and_switch(machine, choice, patience, remember=False)


def roll_back(machine: Machine, patience: Patience) -> None:
    """Restart the nodes with the release from before the last upgrade."""
    nodes = _installed_nodes(machine)
    releases = Releases(machine)
    previous = releases.previous
    if previous is None:
        raise SetupFailed("no earlier release is kept here: name its clone or wheels in `quorumlog-host upgrade`")
    if not works(previous):
        say(f"{previous} no longer runs: installing it again, for {machine.python}")
        previous = releases.install(SoftwareChoice(), base=previous)
        releases.remember(previous)  # makes the new installation the rollback target
    _switch(machine, nodes, previous, patience, remember=False)
    say("Next: do the same on each other host.")


def _install_and_switch(machine: Machine, choice: SoftwareChoice, patience: Patience, *, remember: bool) -> None:
    releases = Releases(machine)
    nodes = _installed_nodes(machine)
    software.check_sources(choice.sources, needs_release=False)
    release = releases.install(choice)
    assert releases.current is not None
    for change in changed_versions(releases.current, release):
        say(f"  {change}")
    _switch(machine, nodes, release, patience, remember=remember)
    releases.install_program(release)  # updates the command `quorumlog-host`
    releases.tidy()  # deletes all releases but the current and the previous one


def _installed_nodes(machine: Machine) -> list[Node]:
    nodes = [] if Releases(machine).current is None else nodes_of(machine)
    if not nodes:
        raise SetupFailed("no node is set up as a service here: run this host's bundle from `quorumlog setup create`")
    return nodes


def _switch(machine: Machine, nodes: Sequence[Node], release: Path, patience: Patience, *, remember: bool) -> None:
    """Restart the nodes with an installed release. With `remember`, the current one becomes the rollback target."""
    releases = Releases(machine)
    old_current = releases.current
    old_previous = releases.previous
    record = read_record(machine)
    old_texts = {node.file: read_settings(node.file) for node in nodes}
    # Remove the settings that a bundle has written, but that this release does not know. A later bundle restores them.
    # For `settings.merge`, a value of None means removal.
    removals = dict.fromkeys(settings.unknown_to(version(release)))
    new_texts = {
        file: settings.merge(text, record["nodes"].get(file.name, {}), removals) for file, text in old_texts.items()
    }
    changed_files = [file for file in old_texts if new_texts[file] != old_texts[file]]
    recorded_settings = {
        file_name: {name: value for name, value in values.items() if name not in removals}
        for file_name, values in record["nodes"].items()
    }

    def save(texts: dict[Path, str], recorded: object) -> None:
        for file in changed_files:
            write(file.resolve(), texts[file].encode(), 0o640, machine.group)
        if changed_files:
            write_record(machine, recorded)

    def change() -> None:
        nonlocal old_current
        releases.adopt()  # moves a release that was installed by hand to where the others are
        old_current = releases.current  # `adopt` may have moved it
        if remember and old_current is not None:
            releases.remember(old_current)
        save(new_texts, record | {"nodes": recorded_settings})
        releases.use(release)

    def undo() -> None:
        assert old_current is not None
        releases.use(old_current)
        releases.remember(old_previous or old_current)
        save(old_texts, record)

    if old_current == release.resolve():  # an earlier run may have been interrupted
        say("this release is the current one already, with the same dependencies and Python")
        machine.start([node.unit for node in nodes])
        wait_until_ready(machine, nodes, patience.seconds)
    else:
        # Fail before any node is stopped if the release would refuse a node's settings or data.
        for node in nodes:
            check_runs(machine, release, node, new_texts[node.file])
        restart(machine, nodes, release, change, undo, patience)
        machine.restart_mirrors_and_archivers()
    say(f"quorumlog {version(release)} runs {', '.join(node.name for node in nodes)}")


def restart(
    machine: Machine,
    nodes: Sequence[Node],
    release: Path,
    change: Callable[[], None],
    undo: Callable[[], None],
    patience: Patience,
) -> None:
    """Stop the nodes when that is safe, call `change`, and wait until they are ready. If one exits, call `undo`.

    They stop together, because they share the release. Placement keeps a partition's replicas on different hosts.
    `release` is the one that they will run. It is also used to list the members, because the old one may be broken.
    """
    units = [node.unit for node in nodes]
    if not patience.force:
        wait_until_safe(machine, release, nodes, patience.seconds)

    def apply(step: Callable[[], None]) -> None:
        with _uninterrupted():
            machine.stop(units)
            try:
                step()
            finally:
                machine.start(units)

    say(f"restarting {', '.join(units)}")
    try:
        apply(change)
        wait_until_ready(machine, nodes, patience.seconds)
    except (NodeExited, OSError) as error:
        apply(undo)
        wait_until_ready(machine, nodes, patience.seconds)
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
