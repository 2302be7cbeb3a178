"""Installs a bundle: the software if there is none, and each node's certificate and settings. It never touches data."""

from __future__ import annotations

import json
import os
import re
import socket
import tempfile
import tomllib
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from quorumlog.node.setup.host import settings, software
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
from quorumlog.node.setup.host.releases import Releases, version
from quorumlog.node.setup.host.switching import Patience, restart

_MEMORY_BYTES_MIN: Final = 512 << 20
_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----(.*?)-----END", re.DOTALL)


@dataclass(frozen=True, slots=True)
class _Wanted:
    """A node as the bundle describes it. `before` is its settings file now, and `after` what that will be."""

    node: Node
    settings: dict[str, Any]
    tls: dict[str, str]
    before: str | None
    after: str

    @property
    def tls_folder(self) -> Path:
        return (self.node.path("tls") if self.before is not None else None) or Path(self.settings["tls"])

    @property
    def needs_restart(self) -> bool:
        unused = {"peers": None}  # once the cluster exists
        return self.before is not None and tomllib.loads(self.before) | unused != tomllib.loads(self.after) | unused


def install_bundle(machine: Machine, path: Path, sources: Sequence[Path], patience: Patience) -> None:
    """Bring the machine to the bundle's state. `sources` replace the software in it."""
    if path.stat().st_mode & 0o077:
        path.chmod(0o600)
        say(f"warning: other users could read {path}, which holds the nodes' keys; it is private now", error=True)
    with zipfile.ZipFile(path) as archive:
        manifest = json.loads(archive.read(MANIFEST))
    record = read_record(machine)

    def describe() -> list[_Wanted]:
        return [_wanted(machine, manifest, index, record["nodes"]) for index in range(len(manifest["nodes"]))]

    _check_fits(machine, manifest, describe(), patience)
    if manifest["number"] < record["number"]:
        raise SetupFailed(f"{path} is older than the bundle that is installed here: copy the latest one")
    release = _provide_software(machine, path, sources)
    for name in settings.unknown_to(version(release)):
        say(f"leaving out {name}, which quorumlog {version(release)} lacks: run a bundle again after the upgrade")
        for described in manifest["nodes"]:
            del described["settings"][name]
    machine.add_user()
    for one in (wanted := describe()):
        _check_settings(machine, release, one)
    _apply(machine, wanted, patience)
    write_record(machine, {"number": manifest["number"], "nodes": {one.node.file.name: one.settings for one in wanted}})
    nodes = [one.node for one in wanted]
    machine.start([node.unit for node in nodes])
    wait_until_ready(machine, nodes, patience.seconds)
    say(f"quorumlog {version(release)} runs {', '.join(node.name for node in nodes)}. You can delete {path}.")
    say(f"Next: once each host has run its bundle, run on your own machine: {manifest['next']}")


def _wanted(machine: Machine, manifest: dict[str, Any], index: int, recorded: dict[str, Any]) -> _Wanted:
    described = manifest["nodes"][index]
    count = len(manifest["nodes"])
    suffix = f"-{described['settings']['node_id']}" if index else ""
    file = machine.settings / f"node{suffix}.toml"
    data = machine.state / (f"node{suffix}/data" if index else "data")
    values = described["settings"] | {"data": str(data), "tls": str(machine.settings / f"tls{suffix}")}
    if count > 1:  # they share the half of the memory that one node takes
        share = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2 // count
        values["memory_bytes"] = f"{max(share >> 28 << 28, _MEMORY_BYTES_MIN) >> 20}MiB"
    node = Node(file, unit_variables(machine))
    if not file.exists():
        return _Wanted(node, values, described["tls"], None, settings.render(values))
    text = read_settings(file)
    # A file from no bundle is all the operator's.
    return _Wanted(node, values, described["tls"], text, settings.merge(text, recorded.get(file.name, values), values))


def _check_fits(machine: Machine, manifest: dict[str, Any], wanted: Sequence[_Wanted], patience: Patience) -> None:
    host = manifest["host"]
    if not (patience.force or _is_this_machine(host)):
        raise SetupFailed(
            f"this bundle is for {host}, which is no address of this machine: run it there. If {host} is a name that "
            "reaches this machine through NAT, pass --force"
        )
    for one in wanted:
        node_id = one.settings["node_id"]
        authorities = one.tls_folder / "ca.crt"
        if one.before is not None and str(one.node.setting("node_id")) != str(node_id):
            raise SetupFailed(f"{one.node.file} is for {one.node.name}, but this bundle has node {node_id} there")
        trusted = _certificates(authorities.read_text(errors="replace")) if authorities.exists() else None
        if trusted is not None and trusted.isdisjoint(_certificates(one.tls["ca.crt"])):
            raise SetupFailed(
                f"this bundle is for another cluster, as {authorities} lacks its authority: create it from the folder "
                "that this machine was set up with"
            )
    for node in nodes_of(machine):
        if node.file not in (one.node.file for one in wanted):
            raise SetupFailed(f"this machine has {node.name} in {node.file}, but this bundle does not")


def _certificates(pem: str) -> set[str]:
    return {"".join(body.split()) for body in _CERTIFICATE.findall(pem)}


def _is_this_machine(host: str) -> bool:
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


def _provide_software(machine: Machine, bundle: Path, sources: Sequence[Path]) -> Path:
    """A bundle never changes the release: one that renews a certificate must not undo an upgrade."""
    releases = Releases(machine)
    if (release := releases.current) is None:
        with tempfile.TemporaryDirectory() as folder, zipfile.ZipFile(bundle) as archive:
            archive.extractall(folder, [name for name in archive.namelist() if name.startswith(f"{SOFTWARE}/")])
            software.check_sources(sources := sources or [Path(folder, SOFTWARE)])
            release = releases.install(sources)
        releases.adopt()
    elif sources:
        raise SetupFailed("quorumlog is installed already: to change its release, run `quorumlog-host upgrade`")
    if release != machine.current:
        releases.use(release)
    if not machine.installer.exists():
        releases.install_program(release)
    return release


def _check_settings(machine: Machine, release: Path, one: _Wanted) -> None:
    """Try the new settings and certificate from a copy, while the node still has the old ones."""
    machine.settings.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=machine.settings, prefix=".tls") as folder:
        _write_tls(machine, Path(folder), one)
        try:
            check_runs(machine, release, one.node, settings.merge(one.after, tomllib.loads(one.after), {"tls": folder}))
        except SetupFailed as error:  # the copy is gone when the operator reads this
            raise SetupFailed(str(error).replace(folder, str(one.tls_folder))) from error


def _apply(machine: Machine, wanted: Sequence[_Wanted], patience: Patience) -> None:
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
        _write_tls(machine, one.tls_folder, one)
    if running := [one.node for one in wanted if one.needs_restart and machine.is_running(one.node.unit)]:
        restart(machine, running, change, undo, patience)
    else:
        change()


def _write_tls(machine: Machine, folder: Path, one: _Wanted) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    os.chown(folder, -1, machine.group)
    folder.chmod(0o750)
    for name, content in one.tls.items():
        # The operator may have added an authority, and a bundle of this cluster needs no other.
        if name != "ca.crt" or not _trusts(folder / name, content):
            write(folder / name, content.encode(), 0o640, machine.group)


def _trusts(path: Path, authorities: str) -> bool:
    return path.exists() and _certificates(path.read_text(errors="replace")) >= _certificates(authorities)
