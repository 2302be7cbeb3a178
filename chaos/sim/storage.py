"""The database of a simulated node: the one in memory, with a shadow and a watcher."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from quorumlog.chaos.sim.shadow import Did, Shadow, Step, steps_of
from quorumlog.node.errors import StorageBusy
from quorumlog.node.storage.database import MemoryDatabase
from quorumlog.node.storage.interface import Family, WriteBatch
from quorumlog.node.storage.memory import MemoryStorage, SyncToken
from quorumlog.node.storage.memory_files import MemoryFileSystem

OnWrite = Callable[[list[Step]], None]


class Past(NamedTuple):
    """All that a database once held, and how far it had come."""

    database_id: bytes
    batch: WriteBatch
    sequence: int
    steps: list[Step]
    """What the batch does to a shadow, with the terms that were written: a bit of them may have flipped since."""


class SimStorage(MemoryStorage):
    """A `MemoryStorage` whose every batch is told to `on_write` just before it is there.

    While `refusing`, it pushes every write back.
    """

    def __init__(self, database_id: bytes, on_write: OnWrite) -> None:
        self.shadow = Shadow()
        self.refusing = False
        self._on_write = on_write
        super().__init__(database_id)

    def write(self, batch: WriteBatch) -> None:
        """See Storage."""
        if self.refusing:
            raise StorageBusy("made to push back")
        steps = steps_of(batch.changes)
        before = self.unsynced_batches()
        try:
            super().write(batch)
        finally:
            if self.unsynced_batches() > before:
                if steps:
                    self._on_write(steps)
                self.shadow.wrote(steps)

    def finish_sync(self, token: SyncToken) -> None:
        """See MemoryStorage."""
        super().finish_sync(token)
        self.shadow.synced(self.unsynced_batches())

    def present(self) -> Past:
        """What it holds now, for `fill`."""
        batch = self.new_batch()
        for family in Family:
            for key in self.keys(family):
                batch.put(family, key, self.peek(family, key) or b"")
        steps = [
            step._replace(two=self.shadow.visible[step.group_id].terms[step.one]) if step.what is Did.PUT else step
            for step in steps_of(batch.changes)
        ]
        return Past(self.database_id(), batch, self.sequence_number(), steps)

    def fill(self, past: Past) -> None:
        """Hold, durably, what another one did."""
        super().write(past.batch)
        self.shadow.wrote(past.steps)
        self.sync()
        self._sequence_number = past.sequence

    def crash(self, keep: int = 0) -> None:
        """See MemoryStorage."""
        super().crash(keep)
        self.refusing = False
        self.shadow.crashed(keep)


class SimQuarantine:
    """What a database in memory has moved aside; see Quarantine. Reading changes nothing of that."""

    def __init__(self, database: MemoryDatabase, draw: Callable[[int], bytes]) -> None:
        self._moved = database.moved
        self._draw = draw

    def folders(self) -> list[str]:
        """See Quarantine."""
        return sorted(self._moved)

    def twin(self, folder: str) -> MemoryDatabase:
        """See Quarantine."""
        twin = MemoryDatabase(MemoryFileSystem(), self._draw)
        twin.storage = self._moved[folder]
        return twin

    def free_bytes(self) -> int:
        """See Quarantine."""
        return 1 << 40

    def drop_twins(self) -> None:
        """See Quarantine."""
