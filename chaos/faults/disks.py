"""Disk faults: a stopped node's files are corrupted, truncated, deleted or rolled back.

They hit only the run's victims, a fixed set of nodes that holds a minority of every partition's replicas. So one victim
may be hit while another is in REPAIR.
"""

import asyncio
import os
import random
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any, override

from quorumlog.chaos.cluster.supervisor import Node
from quorumlog.chaos.faults.fault import LOOK_SECONDS, Fault, Layout, wait
from quorumlog.util.clock import monotonic

FILE_CLASSES: dict[str, Callable[[Path], bool]] = {
    "table": lambda path: path.suffix == ".sst",
    "blob": lambda path: path.suffix == ".blob",
    "journal": lambda path: path.suffix == ".log",
    "manifest": lambda path: path.name.startswith("MANIFEST"),
    "current": lambda path: path.name == "CURRENT",
    "options": lambda path: path.name.startswith("OPTIONS"),
    "votes": lambda path: "votes" in path.name,
    "watermark": lambda path: "watermark" in path.name,
    "identity": lambda path: path.name == "identity",
}
"""A node's files, classified by purpose."""

FLIPS = 2
FILLED_SECONDS = 20.0
HEARD_SECONDS = 60.0
QUARANTINE = "quarantine"
"""This folder is not damaged, because the node does not read it."""


def _is_filled(data: Path) -> bool:
    """Whether the node has a database; an earlier fault may have deleted it."""
    return any("CURRENT" in files for _, _, files in os.walk(data))


class _Disk(Fault):
    """Kills a victim, damages its files, and keeps it down while the fault lasts."""

    spares_disks = False
    cuts_off = True
    nodes_min = 3
    _node: Node | None = None

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the victim, a seed for where to damage, and the fault's own parameters."""
        return {"node": rng.choice(layout.victims), "seed": rng.getrandbits(32), **cls.draw_more(rng)}

    @classmethod
    def draw_more(cls, rng: random.Random) -> dict[str, Any]:
        return {"files": rng.choice(sorted(FILE_CLASSES))}

    @override
    async def start(self) -> None:
        """Kill the victim and damage its files."""
        node = self.scene.supervisor.node(self.parameters["node"])
        self.targets = [f"node {node.number}"]
        await wait(FILLED_SECONDS, lambda: _is_filled(node.data))
        node.hold()
        self._node = node
        if node.signal(signal.SIGKILL):
            await node.until_ended()
        rng = random.Random(self.parameters["seed"])
        async with node.disk:
            harm = await asyncio.to_thread(self.harm, node.data, rng)
            if node.preload is not None:
                node.preload.begin_anew()  # a later power cut must not bring back what is gone now
        if harm:
            self.effect = {"harm": harm}

    def harm(self, data: Path, rng: random.Random) -> list[dict[str, Any]]:
        """Damage the files, and return a description of each change."""
        raise NotImplementedError

    def files(self, data: Path) -> list[Path]:
        """The non-empty files of the targeted class, sorted. If it has none, those of the next class that has some."""
        found = sorted(path for path in data.rglob("*") if path.is_file() and QUARANTINE not in path.parts)
        full = [path for path in found if path.stat().st_size]
        names = sorted(FILE_CLASSES)
        first = names.index(self.parameters["files"])
        for name in names[first:] + names[:first]:
            files = [path for path in full if FILE_CLASSES[name](path)]
            if files:
                return files
        return []

    @override
    async def stop(self) -> None:
        """Let the node restart."""
        node, self._node = self._node, None
        if node is not None:
            node.release()


class Flip(_Disk):
    """A few bits of one file are flipped."""

    kind = "flip"

    @override
    def harm(self, data: Path, rng: random.Random) -> list[dict[str, Any]]:
        files = self.files(data)
        if not files:
            return []
        path = rng.choice(files)
        content = bytearray(path.read_bytes())
        done = []
        for _ in range(FLIPS):
            at = rng.randrange(len(content))
            bit = rng.randrange(8)
            content[at] ^= 1 << bit
            done.append({"file": str(path.relative_to(data)), "at": at, "bit": bit, "size_bytes": len(content)})
        path.write_bytes(content)
        return done


class Truncate(_Disk):
    """One file is truncated at a random position."""

    kind = "truncate"

    @override
    def harm(self, data: Path, rng: random.Random) -> list[dict[str, Any]]:
        files = self.files(data)
        if not files:
            return []
        path = rng.choice(files)
        before = path.stat().st_size
        after = rng.randrange(before)
        os.truncate(path, after)
        return [{"file": str(path.relative_to(data)), "size_bytes": before, "left_bytes": after}]


class Delete(_Disk):
    """All files of a class are gone."""

    kind = "delete"

    @override
    def harm(self, data: Path, rng: random.Random) -> list[dict[str, Any]]:
        files = self.files(data)
        for path in files:
            path.unlink()
        return [{"file": str(path.relative_to(data)), "deleted": True} for path in files]


class Wipe(_Disk):
    """The data folder is deleted, so the node restarts as a new incarnation."""

    kind = "wipe"

    @classmethod
    @override
    def draw_more(cls, rng: random.Random) -> dict[str, Any]:
        return {}

    @override
    def harm(self, data: Path, rng: random.Random) -> list[dict[str, Any]]:
        if not data.exists():
            return []
        size_bytes = sum(path.stat().st_size for path in data.rglob("*") if path.is_file())
        shutil.rmtree(data)
        return [{"folder": data.name, "size_bytes": size_bytes}]


class OldCopy(_Disk):
    """The victim's folder becomes what it was a while ago, as when a backup is restored.

    Only a peer that has heard from the victim since the copy can detect this, so the fault waits until all have.
    """

    kind = "old_copy"

    @classmethod
    @override
    def draw_more(cls, rng: random.Random) -> dict[str, Any]:
        """Draw how old the copy is at least."""
        return {"age_seconds": round(rng.uniform(5.0, 20.0), 1)}

    @override
    async def start(self) -> None:
        """Copy the folder while the node is stopped, let the node go on, and then go back to the copy.

        An earlier fault may give the node a new incarnation meanwhile. The former incarnation could not rejoin without
        an operator, so a new copy is made in that case.
        """
        node = self.scene.supervisor.node(self.parameters["node"])
        while (copied := await self._incarnation(node)) and await self._copy(node):
            if copied == await self._incarnation(node):
                await super().start()
                return

    async def _incarnation(self, node: Node) -> bytes:
        """The node's incarnation; empty if it does not report one in time."""
        deadline = monotonic() + FILLED_SECONDS
        while monotonic() < deadline:
            told = (await self.scene.sight.statuses()).get(node.number)
            if told is not None and told.incarnation:
                return told.incarnation
            await asyncio.sleep(LOOK_SECONDS)
        return b""

    async def _copy(self, node: Node) -> bool:
        """Copy the folder, and run the node until the copy is old enough. False if a peer does not hear from it."""
        await wait(FILLED_SECONDS, lambda: _is_filled(node.data))
        node.hold()
        try:
            if node.signal(signal.SIGKILL):
                await node.until_ended()
            async with node.disk:
                copy = _copy_of(node.data)
                shutil.rmtree(copy, ignore_errors=True)
                if node.data.exists():  # the node may have been replaced
                    await asyncio.to_thread(shutil.copytree, node.data, copy)
        finally:
            node.release()
        heard, _ = await asyncio.gather(self._heard_by_all(node), asyncio.sleep(self.parameters["age_seconds"]))
        return heard

    async def _heard_by_all(self, node: Node) -> bool:
        """Wait until every other node has heard of this one; False if that takes too long."""
        silent = set(self.scene.numbers) - {node.number}
        deadline = monotonic() + HEARD_SECONDS
        while silent and monotonic() < deadline:
            await asyncio.sleep(LOOK_SECONDS)
            for number, told in (await self.scene.sight.statuses()).items():
                if any(one.up and one.node_id == node.node_id for one in told.nodes):
                    silent.discard(number)
        return not silent

    @override
    def harm(self, data: Path, rng: random.Random) -> list[dict[str, Any]]:
        copy = _copy_of(data)
        if not copy.exists():
            return []  # the node may have been replaced
        shutil.rmtree(data, ignore_errors=True)
        copy.rename(data)
        return [{"folder": data.name, "age_seconds": self.parameters["age_seconds"]}]


def _copy_of(data: Path) -> Path:
    return data.with_name(f"{data.name}.copy")
