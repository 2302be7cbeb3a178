"""The disk of a machine: a data folder in memory, and what may be wrong with it."""

from __future__ import annotations

import random
from typing import Final

from quorumlog.node.errors import StorageBusy, StorageFailed
from quorumlog.node.storage.database import MemoryDatabase
from quorumlog.node.storage.interface import WriteBatch
from quorumlog.node.storage.memory import MemoryStorage, SyncToken
from quorumlog.node.storage.memory_files import MemoryFileSystem

SYNC_SECONDS: Final = (0.0005, 0.005)


class Disk:
    """Outlives the processes on it."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.wipe()
        self.mend()

    def wipe(self) -> None:
        """Begin empty."""
        self.files = MemoryFileSystem()
        self.database = MemoryDatabase(self.files, self._rng.randbytes, lambda name: _Storage(name, self))

    def mend(self) -> None:
        """Have nothing be wrong."""
        self.slowness = 1.0
        self.hanging: set[str] = set()
        """The threads whose calls do not return, by the names that the driver gives them, and "asyncio"."""
        self.pushes_back = False
        self.failing_share = 0.0
        """Of the syncs of the database."""

    def seconds(self) -> float:
        """Draw how long a call takes."""
        return self._rng.uniform(*SYNC_SECONDS) * self.slowness

    def fails(self) -> bool:
        """Draw whether a sync does."""
        return self.failing_share > 0 and self._rng.random() < self.failing_share

    def crash(self) -> None:
        """Lose some of what was not synced."""
        storage = self.database.storage
        self.files.crash(self._rng)
        self.database.crash(self._rng.randint(0, storage.unsynced_batches()) if storage is not None else 0)


class _Storage(MemoryStorage):
    def __init__(self, database_id: bytes, disk: Disk) -> None:
        self._disk = disk
        super().__init__(database_id)

    def write(self, batch: WriteBatch) -> None:
        if self._disk.pushes_back:
            raise StorageBusy("made to push back")
        super().write(batch)

    def finish_sync(self, token: SyncToken) -> None:
        if self._disk.fails():
            self.fail_next_sync = StorageFailed("input/output error: made to fail")
        super().finish_sync(token)
