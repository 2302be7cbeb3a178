"""What may be wrong with the disk of a machine."""

import random
from typing import Final, override

from quorumlog.chaos.sim.cluster.storage import OnWrite, SimStorage
from quorumlog.node.errors import StorageBusy, StorageFailed
from quorumlog.node.storage.kv.interface import WriteBatch
from quorumlog.node.storage.kv.memory import SyncToken

SYNC_SECONDS: Final = (0.0005, 0.005)


class Disk:
    """A disk's current faults. It outlives processes and databases."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.heal()

    def heal(self) -> None:
        """Clear all faults."""
        self.slowness = 1.0
        self.hanging: set[str] = set()
        """The threads whose calls do not return, by the names that the driver gives them, and "asyncio"."""
        self.pushes_back = False
        self.failing_share = 0.0
        """The fraction of database syncs that fail."""

    def seconds(self) -> float:
        """Draw how long a call takes."""
        return self._rng.uniform(*SYNC_SECONDS) * self.slowness

    def fails(self) -> bool:
        """Draw whether a sync fails."""
        return self.failing_share > 0 and self._rng.random() < self.failing_share


class StorageOnDisk(SimStorage):
    """A simulated database that is subject to the faults of its `Disk`."""

    def __init__(self, database_id: bytes, on_write: OnWrite, disk: Disk) -> None:
        self._disk = disk
        super().__init__(database_id, on_write)

    @override
    def write(self, batch: WriteBatch) -> None:
        """See Storage."""
        if self._disk.pushes_back:
            raise StorageBusy("made to push back")
        super().write(batch)

    @override
    def finish_sync(self, token: SyncToken) -> None:
        """See MemoryStorage."""
        if self._disk.fails():
            self.fail_next_sync = StorageFailed("input/output error: made to fail")
        super().finish_sync(token)
