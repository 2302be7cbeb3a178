"""Restarts a machine's nodes with another release or other settings, and undoes that if one of them exits."""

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
    """How long each wait may take. `force` skips the one before a stop."""

    seconds: float
    force: bool = False


def upgrade(machine: Machine, choice: SoftwareChoice, patience: Patience) -> None:
    """Install a release, and restart the nodes with it."""
    _install_and_switch(machine, choice, patience, remember=True)
    say("Next: do the same on each other host.")
    if software.has_release(choice.sources):
        say("When you are sure that you will not go back (quorumlog-host rollback),")
        say("raise the feature level with: quorumlog cluster upgrade")


def repair(machine: Machine, choice: SoftwareChoice, patience: Patience) -> None:
    """If the current release no longer runs, install it again for this Python. The way back stays as it is."""
    nodes = _installed_nodes(machine)
    current = Releases(machine).current
    assert current is not None
    if works(current):
        say(f"{current} needs no repair; to change it, use `quorumlog-host upgrade`")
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
        releases.remember(previous)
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
    releases.install_program(release)
    releases.tidy()


def _installed_nodes(machine: Machine) -> list[Node]:
    if Releases(machine).current is None or not (nodes := nodes_of(machine)):
        raise SetupFailed("no node is set up as a service here: run this host's bundle from `quorumlog setup create`")
    return nodes


def _switch(machine: Machine, nodes: Sequence[Node], release: Path, patience: Patience, *, remember: bool) -> None:
    releases = Releases(machine)
    before, previous = releases.current, releases.previous
    record, texts = read_record(machine), {node.file: read_settings(node.file) for node in nodes}
    # Take back what a bundle has set and that release lacks. A later bundle sets it again.
    unknown = dict.fromkeys(settings.unknown_to(version(release)))
    new_texts = {
        file: settings.merge(text, record["nodes"].get(file.name, {}), unknown) for file, text in texts.items()
    }
    changed = [file for file in texts if new_texts[file] != texts[file]]
    kept = {name: {key: its[key] for key in its if key not in unknown} for name, its in record["nodes"].items()}

    def save(wanted: dict[Path, str], recorded: object) -> None:
        for file in changed:
            write(file.resolve(), wanted[file].encode(), 0o640, machine.group)
        if changed:
            write_record(machine, recorded)

    def change() -> None:
        nonlocal before
        releases.adopt()
        before = releases.current
        if remember and before is not None:
            releases.remember(before)
        save(new_texts, record | {"nodes": kept})
        releases.use(release)

    def undo() -> None:
        assert before is not None
        releases.use(before)
        releases.remember(previous or before)
        save(texts, record)

    if before == release.resolve():  # an earlier run may have been interrupted
        say("this release is the current one already, with the same dependencies and Python")
        machine.start([node.unit for node in nodes])
        wait_until_ready(machine, nodes, patience.seconds)
    else:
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
    """Stop the nodes when that is safe, make the change, and wait until they are ready.

    They stop together, because they share the release. Placement keeps a partition's replicas on different machines.
    `release` is the one that they will run. Its client asks for the members, because the old one may be broken.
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
