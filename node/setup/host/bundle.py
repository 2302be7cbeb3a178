"""Installs a bundle on its host: the software if there is none, and each node's certificate and settings.

A *bundle* is the file that `quorumlog setup create` writes for one host. Its *manifest* (built in ../bundles.py) has
the settings and keys of the host's nodes. Installing a bundle deletes no data, and can be repeated.

The host keeps a *record* of what the last bundle has installed, to tell the operator's own changes from it. A *release*
is a virtual environment with quorumlog. `Patience` holds the options --timeout and --force.
"""

from __future__ import annotations

import json
import os
import socket
import tempfile
import tomllib
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from quorumlog.node.setup.host import settings, software
from quorumlog.node.setup.host.backups import provide_timer
from quorumlog.node.setup.host.certificates import TlsContent
from quorumlog.node.setup.host.dependencies import SoftwareChoice
from quorumlog.node.setup.host.environments import version
from quorumlog.node.setup.host.machine import Machine, SetupFailed, say, write
from quorumlog.node.setup.host.nodes import (
    Node,
    check_runs,
    nodes_of,
    read_record,
    read_settings,
    unit_variables,
    write_record,
)
from quorumlog.node.setup.host.program import MANIFEST, SOFTWARE
from quorumlog.node.setup.host.readiness import wait_until_ready
from quorumlog.node.setup.host.rejoining import check_may_set_aside, data_set_aside, former_nodes, set_aside
from quorumlog.node.setup.host.releases import Releases, works
from quorumlog.node.setup.host.switching import Patience, repair, restart

_MEMORY_BYTES_MIN: Final = 512 << 20
_MEMORY_STEP_BYTES: Final = 256 << 20
"""A node's `memory_bytes` is rounded down to a multiple of this."""
_FIRST_PASSWORD: Final = "first-admin-password"


@dataclass(frozen=True, slots=True)
class _Wanted:
    """A node as the bundle describes it."""

    node: Node
    settings: dict[str, Any]
    """The bundle's settings, without the operator's changes."""
    tls: TlsContent
    before: str | None
    """The text of its settings file now; None for a new node."""
    after: str
    """The text that the file will have."""

    @property
    def tls_folder(self) -> Path:
        """The TLS folder that the node uses now, which the operator may have moved; otherwise the bundle's."""
        in_use = None if self.before is None else self.node.path("tls")
        return in_use or Path(self.settings["tls"])

    @property
    def needs_restart(self) -> bool:
        if self.before is None:
            return False
        ignored = {"peers": None}  # a node does not use `peers` once the cluster exists
        return (tomllib.loads(self.before) | ignored) != (tomllib.loads(self.after) | ignored)


def install_bundle(machine: Machine, path: Path, choice: SoftwareChoice, patience: Patience, *, rejoin: bool) -> None:
    """Install the bundle at `path`, and start its nodes. If `choice` has sources, they replace its software."""
    if path.stat().st_mode & 0o077:
        path.chmod(0o600)
        say(f"warning: other users could read {path}, which holds the nodes' keys; it is private now", error=True)
    with zipfile.ZipFile(path) as archive:
        manifest = json.loads(archive.read(MANIFEST))
    record = read_record(machine)

    def describe() -> list[_Wanted]:
        """Read the nodes' files anew each time, because the steps below change them and the manifest."""
        return [_wanted(machine, manifest, described, record["nodes"]) for described in manifest["nodes"]]

    # Check that the bundle may be installed here.
    _check_fits(manifest, describe(), patience)
    if manifest["number"] < record["number"] and not patience.force:
        raise SetupFailed(
            f"{path} is older than the bundle that is installed here: copy the latest one. If one of them was written "
            "with a wrong clock, pass --force"
        )
    # Former nodes are set up on this host, but are not in the bundle. With --rejoin, their files are moved aside.
    former = former_nodes(machine, {one.node.file: one.settings["node_id"] for one in describe()})
    if former:
        check_may_set_aside(former, manifest["members"], path, asked=rejoin, force=patience.force)

    # Provide the software. A host with only former nodes was removed from the cluster, and is now joining it again.
    is_returning = bool(former) and all(node in former for node in nodes_of(machine))
    is_new_host = is_returning or Releases(machine).current is None
    release = _install_software(machine, path, manifest, choice) if is_new_host else None
    set_aside(machine, former)
    release = _use_software(machine, release, choice, patience)

    # Write the nodes' files, and record what was installed.
    _drop_unknown_settings(manifest, release)
    machine.add_user()
    if manifest["first_password"]:
        write(machine.settings / _FIRST_PASSWORD, manifest["first_password"].encode(), 0o640, machine.group)
    if manifest["device_ca"]:
        write(machine.settings / settings.DEVICE_CA, manifest["device_ca"].encode(), 0o640, machine.group)
    wanted = describe()
    for one in wanted:
        _check_settings(machine, release, one)
    _apply(machine, release, wanted, patience)
    record |= {"number": manifest["number"], "nodes": {one.node.file.name: one.settings for one in wanted}}
    write_record(machine, record)

    # Start the nodes, set up or turn off the backup timer, and report.
    nodes = [one.node for one in wanted]
    machine.start([node.unit for node in nodes])
    write_record(machine, record | {"backup": provide_timer(machine, release, manifest, record.get("backup"))})
    wait_until_ready(machine, nodes, patience.seconds)
    for folder in data_set_aside(machine):
        say(f"note: {folder} holds a removed node's data, and takes space: delete it once the cluster is healthy")
    if not machine.waits_for_clock():
        say("note: after a boot, the node does not wait for the clock to be set: see Clocks in docs/cluster/cluster.md")
    say(f"quorumlog {version(release)} runs {', '.join(node.name for node in nodes)}. You can delete {path}.")
    say(f"Next: once each host has run its bundle, run on your own machine: {manifest['next']}")


def _drop_unknown_settings(manifest: dict[str, Any], release: Path) -> None:
    """Remove the settings from the manifest that an older release would refuse."""
    given = manifest["nodes"][0]["settings"]
    for name in [one for one in settings.unknown_to(version(release)) if one in given]:
        say(f"leaving out {name}, which quorumlog {version(release)} lacks: run a bundle again after the upgrade")
        for described in manifest["nodes"]:
            del described["settings"][name]


def _wanted(machine: Machine, manifest: dict[str, Any], described: dict[str, Any], recorded: dict[str, Any]) -> _Wanted:
    """Work out a node's paths and its new settings file, without writing anything.

    `described` is the node's entry in the manifest. `recorded` has the previous bundle's settings, by file name.
    A node's *slot* is its position on the host, from 0. The paths of all slots but the first contain the node id.
    """
    count = manifest["slots"]
    suffix = f"-{described['settings']['node_id']}" if described["slot"] else ""
    file = machine.settings / f"node{suffix}.toml"
    data = machine.state / (f"node{suffix}/data" if suffix else "data")
    values = described["settings"] | {"data": str(data), "tls": str(machine.settings / f"tls{suffix}")}
    if count > 1:  # a single node takes half of the memory by default, so several share that half
        share_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2 // count
        share_bytes -= share_bytes % _MEMORY_STEP_BYTES
        values["memory_bytes"] = f"{max(share_bytes, _MEMORY_BYTES_MIN) >> 20}MiB"
    if manifest["first_password"]:
        values["admin_password_file"] = str(machine.settings / _FIRST_PASSWORD)
    node = Node(file, unit_variables(machine))
    tls = TlsContent(described["tls"], manifest["authority_key"])
    if not file.exists():
        return _Wanted(node, values, tls, before=None, after=settings.render(values))
    text = read_settings(file)
    # If no bundle has written this file, all of it counts as the operator's, and the merge changes nothing.
    merged = settings.merge(text, before=recorded.get(file.name, values), now=values)
    return _Wanted(node, values, tls, before=text, after=merged)


def _check_fits(manifest: dict[str, Any], wanted: Sequence[_Wanted], patience: Patience) -> None:
    """Raise SetupFailed if the bundle is for another machine or another cluster."""
    host = manifest["host"]
    if not (patience.force or _is_this_machine(host)):
        raise SetupFailed(
            f"this bundle is for {host}, which is no address of this machine: run it there. If {host} is a name that "
            "reaches this machine through NAT, pass --force"
        )
    for one in wanted:
        if one.tls.is_foreign_to(one.tls_folder):
            raise SetupFailed(
                f"this bundle is for another cluster, as {one.tls_folder / 'ca.crt'} lacks its authority: create it "
                "from the folder that this machine was set up with, or see 'A lost authority' in docs/cluster/hosts.md"
            )


def _is_this_machine(host: str) -> bool:
    """Whether a socket can be bound to one of the host's addresses."""
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except socket.gaierror:
        return False
    for family, kind, _, _, address in found:
        try:
            with socket.socket(family, kind) as probe:
                probe.bind(address)
        except OSError:
            continue
        return True
    return False


def _install_software(machine: Machine, bundle: Path, manifest: dict[str, Any], choice: SoftwareChoice) -> Path:
    """Install the release for a new or returning host. A returning host's own may be too old for the cluster."""
    with tempfile.TemporaryDirectory() as folder, zipfile.ZipFile(bundle) as archive:
        bundled = [name for name in archive.namelist() if name.startswith(f"{SOFTWARE}/")]
        if not (bundled or choice.sources):
            raise SetupFailed(
                "this bundle holds no software, which a new, reinstalled or returning host needs: write one that "
                f"does, with `{manifest['create']} {manifest['host']}`, or pass --from"
            )
        archive.extractall(folder, bundled)
        sources = choice.sources or [Path(folder, SOFTWARE)]
        software.check_sources(sources)
        return Releases(machine).install(replace(choice, sources=sources))


def _use_software(machine: Machine, installed: Path | None, choice: SoftwareChoice, patience: Patience) -> Path:
    """Make a release the current one, and return it: the one just `installed`, or else the one that the host has.

    A bundle never changes the release of a member, so that renewing certificates cannot undo an upgrade.
    """
    releases = Releases(machine)
    if installed is not None:
        releases.adopt()  # an installation by hand may occupy the place of the link to the current release
    elif releases.current is not None and not works(releases.current):
        repair(machine, choice, patience)
    elif choice.sources or choice.requirements or choice.newest:
        raise SetupFailed("quorumlog is installed already: to change its release, run `quorumlog-host upgrade`")
    release = installed or releases.current
    assert release is not None
    if release != machine.current:  # that is the link's path, where only an installation by hand lies
        releases.use(release)
    # The program is the command `quorumlog-host`, for later upgrades.
    if installed is not None or not releases.has_program:
        releases.install_program(release)
    if installed is not None:
        releases.tidy()
    return release


def _check_settings(machine: Machine, release: Path, one: _Wanted) -> None:
    """Try the new settings and certificate from a copy, while the node still has the old ones."""
    machine.settings.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=machine.settings, prefix=".tls") as folder:
        one.tls.write(Path(folder), machine.group)
        try:
            # These are the new settings, with `tls` pointing to the copy.
            trial_text = settings.merge(one.after, before=tomllib.loads(one.after), now={"tls": folder})
            check_runs(machine, release, one.node, trial_text)
        except SetupFailed as error:  # the copy is gone when the operator reads this
            raise SetupFailed(str(error).replace(folder, str(one.tls_folder))) from error


def _apply(machine: Machine, release: Path, wanted: Sequence[_Wanted], patience: Patience) -> None:
    """Write the certificates and settings. Running nodes whose settings change are restarted, when that is safe."""

    def save(one: _Wanted, text: str | None) -> None:
        if text is not None and one.after != one.before:
            write(one.node.file.resolve(), text.encode(), 0o640, machine.group)

    def change() -> None:
        for one in wanted:
            save(one, one.after)

    def undo() -> None:
        for one in wanted:
            save(one, one.before)

    for one in wanted:
        one.tls.write(one.tls_folder, machine.group)
    running = [one.node for one in wanted if one.needs_restart and machine.is_running(one.node.unit)]
    if running:
        restart(machine, running, release, change, undo, patience)
    else:
        change()
