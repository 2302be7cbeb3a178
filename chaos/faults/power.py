"""Power cuts: a node loses a random part of what it had not synced.

Killing a process loses nothing, because the kernel has its writes. So the preload library keeps an undo journal, with
which this module rolls a killed node's disk back. Of the unsynced changes (to names, and overwrites), a prefix
survives. Of each file's unsynced tail, nothing, a part, or only its length survives. Syncs are blocked before the cut,
so that there is unsynced data, and a node that relies on it is caught.
"""

import asyncio
import contextlib
import os
import random
import shutil
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, override

from quorumlog.chaos.cluster.preload import (
    CREATED,
    CUT,
    NO_LIMIT,
    OVERWRITTEN,
    REMOVED,
    RENAMED,
    Change,
    Preload,
    Safe,
)
from quorumlog.chaos.cluster.supervisor import Node
from quorumlog.chaos.faults.fault import Layout, wait
from quorumlog.chaos.faults.processes import Kill, KillAll

PAGE_BYTES = 4096
BUSY_SECONDS = 20.0
"""How long to wait for a sync to block. Without one, little more than RocksDB's info log would be lost."""
TAILS = ("lost", "cut", "zeros", "zero_page")
"""The fates of an unsynced tail: lost, truncated, zeroed from some page on, or one page zeroed."""


class PowerCut(Kill):
    """The power of a node goes; it stays down as long as the fault lasts."""

    kind = "power_cut"
    needs_preload = True

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the node, and a seed for what is lost."""
        return super().draw(rng, layout) | {"seed": rng.getrandbits(32)}

    @override
    async def strike(self, node: Node) -> None:
        """Cut the node's power. If nothing was lost it was only a kill, and does not count as having taken effect."""
        async with _busy([node]):
            await super().strike(node)
        lost = await _cut(node, random.Random(self.parameters["seed"]))
        self.effect = self.effect | {"lost": lost} if lost else {}


class PowerCutAll(KillAll):
    """The power of all nodes goes at once, while the disks of a majority are busy; they stay down as long as the fault
    lasts."""

    kind = "power_cut_all"
    needs_preload = True

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the majority, for how long its disks are busy, and a seed for what is lost."""
        nodes = rng.sample(range(1, layout.nodes + 1), layout.nodes // 2 + 1)
        return {"nodes": sorted(nodes), "busy_seconds": round(rng.uniform(0.0, 1.5), 2), "seed": rng.getrandbits(32)}

    @override
    async def start(self) -> None:
        await self.scene.running()  # no sync can block while all nodes are down
        async with _busy([self.scene.supervisor.node(number) for number in self.parameters["nodes"]]):
            await asyncio.sleep(self.parameters["busy_seconds"])
            await super().start()
        rng = random.Random(self.parameters["seed"])
        lost = {str(node.number): await _cut(node, rng) for node in self.scene.supervisor.nodes}
        self.effect = self.effect | {"lost": lost} if any(lost.values()) else {}


def _preload_of(node: Node) -> Preload:
    assert node.preload is not None, "the run was started without the library"
    return node.preload


@contextlib.asynccontextmanager
async def _busy(nodes: Sequence[Node]) -> AsyncIterator[None]:
    """Block all syncs of these nodes. The body starts once a sync is blocked."""
    syncs = {preload: preload.count("syncs_delayed") for preload in map(_preload_of, nodes)}
    try:
        for preload in syncs:
            preload.order(sync_delay_ns=NO_LIMIT)
        await wait(BUSY_SECONDS, lambda: any(preload.count("syncs_delayed") > syncs[preload] for preload in syncs))
        yield
    finally:
        for preload in syncs:
            preload.leave("sync_delay_ns")


async def _cut(node: Node, rng: random.Random) -> dict[str, Any]:
    """Let a killed node lose what it had not synced, and return what that was; empty when that was nothing."""
    async with node.disk:
        lost = await asyncio.to_thread(lose_unsynced, _preload_of(node), node.data, rng)
    return lost if lost["undone"] or lost["tails"] else {}


def lose_unsynced(preload: Preload, data: Path, rng: random.Random) -> dict[str, Any]:
    """Let the data folder of a killed node lose what it had not synced, and return what that was.

    Whatever is drawn, something is lost if there is anything.
    """
    safe = preload.safe()
    unsynced = [change for change in preload.changes() if not _is_safe(change, safe)]
    survive = rng.choice((0, rng.randrange(len(unsynced) or 1)))
    undone = unsynced[survive:][::-1]
    for change in undone:
        if change.kind in (CREATED, REMOVED, RENAMED):
            _undo_name(change, preload.kept)
    files = {path.stat().st_ino: path for path in sorted(data.rglob("*")) if path.is_file()}
    tails = [
        {"file": str(path.relative_to(data))} | _lose_tail(path, safe[inode].durable_bytes, rng)
        for inode, path in files.items()
        if inode in safe and path.stat().st_size > safe[inode].durable_bytes
    ]
    for change in undone:
        if change.kind in (OVERWRITTEN, CUT) and change.inode in files:
            _undo_bytes(change, files[change.inode])
    preload.begin_anew()
    return {"changes": len(unsynced), "undone": len(undone), "tails": tails}


def _is_safe(change: Change, safe: dict[int, Safe]) -> bool:
    """Whether a change was synced. A rename is durable once either of its folders is."""
    where = (change.inode,) if change.kind in (OVERWRITTEN, CUT) else (change.folder, change.target_folder)
    return any(inode in safe and change.position < safe[inode].synced_at for inode in where)


def _undo_name(change: Change, kept: Path) -> None:
    """Undo a creation, removal or rename, unless the process died before making it."""
    path = change.paths[0]
    target = change.paths[-1]
    if _inode(path.parent) != change.folder:
        return  # the folder is gone, and another one has its name
    if change.kind == CREATED:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
        return
    if change.kind == RENAMED:
        if _inode(target) != change.inode:
            return
        target.rename(path)
    before = kept / f"{change.target_folder or change.folder}-{change.position}"
    if before.exists() and not target.exists():
        before.rename(target)


def _inode(path: Path) -> int | None:
    return path.stat().st_ino if path.exists() else None


def _undo_bytes(change: Change, path: Path) -> None:
    with path.open("r+b") as file:
        if change.kind == CUT:
            file.truncate(change.at)
        file.seek(change.at)
        file.write(change.payload)


def _lose_tail(path: Path, durable_bytes: int, rng: random.Random) -> dict[str, Any]:
    size = path.stat().st_size
    become = rng.choice(TAILS)
    at = durable_bytes
    if become == "cut":
        at = rng.randrange(durable_bytes, size)
    elif become != "lost":
        pages = range(durable_bytes // PAGE_BYTES, (size - 1) // PAGE_BYTES + 1)
        at = max(durable_bytes, rng.choice(pages) * PAGE_BYTES)
    end = min(size, (at // PAGE_BYTES + 1) * PAGE_BYTES) if become == "zero_page" else size
    os.truncate(path, at if become in ("lost", "cut") else size)
    if become in ("zeros", "zero_page"):
        with path.open("r+b") as file:
            file.seek(at)
            file.write(bytes(end - at))
    return {"become": become, "durable_bytes": durable_bytes, "size_bytes": size, "at": at}
