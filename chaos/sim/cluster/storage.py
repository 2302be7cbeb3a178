"""The database of a simulated node: the one in memory, with a shadow and a watcher."""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, override

from quorumlog.chaos.sim.cluster.device import Call, Device
from quorumlog.chaos.sim.cluster.shadow import Did, Shadow, Step, steps_of
from quorumlog.node.errors import StorageBusy, StorageCorrupt
from quorumlog.node.storage.datadir.database import MemoryDatabase
from quorumlog.node.storage.datadir.memory_files import MemoryFileSystem
from quorumlog.node.storage.kv.interface import Family, Pressure, WriteBatch
from quorumlog.node.storage.kv.memory import MemoryStorage, SyncToken

BACKLOG_SECONDS_MAX: Final = 2.0
"""Write pressure is 1 when the device needs this long for what is not synced."""

OnWrite = Callable[[list[Step]], None]


class DatabaseCopy(NamedTuple):
    """A copy of a database's contents, with its sequence number."""

    database_id: bytes
    batch: WriteBatch
    sequence: int
    steps: list[Step]
    """What the batch does to a shadow, with the terms that were written: a bit of them may have flipped since."""


class SimStorage(MemoryStorage):
    """A `MemoryStorage` that calls `on_write` just before it applies each batch.

    While `refusing`, every write raises StorageBusy. `device` can make its reads, writes and syncs fail.
    """

    def __init__(self, database_id: bytes, on_write: OnWrite) -> None:
        self.shadow = Shadow()
        self.refusing = False
        self.device = Device()
        self.corrupted: dict[tuple[Family, bytes], bytes | None] = {}
        """The values that are in corrupt blocks, by family and key."""
        self._unscannable: set[Family] = set()
        self._on_write = on_write
        self._unsynced_sizes: list[int] = []
        super().__init__(database_id)

    @override
    def write(self, batch: WriteBatch) -> None:
        """See Storage."""
        if self.refusing:
            raise StorageBusy("made to push back")
        self.device.serve(Call.CHANGE)
        steps = steps_of(batch.changes)
        before = self.unsynced_batches()
        try:
            super().write(batch)
        finally:
            if self.unsynced_batches() > before:
                self._unsynced_sizes.append(batch.size_bytes())
                if steps:
                    self._on_write(steps)
                self.shadow.wrote(steps)

    @override
    def finish_sync(self, token: SyncToken) -> None:
        """See MemoryStorage."""
        self.device.serve(Call.CHANGE)
        super().finish_sync(token)
        self.shadow.synced(self.unsynced_batches())
        del self._unsynced_sizes[: -self.unsynced_batches() or None]

    def backlog_seconds(self) -> float:
        """How long the device needs for what is not synced."""
        return sum(self._unsynced_sizes) / self.device.bytes_per_second

    @override
    def pressure(self) -> Pressure:
        """See Storage."""
        level = min(self.backlog_seconds() / BACKLOG_SECONDS_MAX, 1.0)
        return Pressure(level) if level > self.pressure_now.level else self.pressure_now

    def corrupt(self, family: Family, keys: Sequence[bytes], *, outermost: bool = False) -> None:
        """A bit flips in the block of a table that holds these keys. As in RocksDB, a key can be read again once it is
        written again, and a scan across the block fails for good. A scan begins with a block of every table: if it is
        the `outermost` of its table, all scans of the family fail.
        """
        self.corrupted |= {(family, key): self.peek(family, key) for key in keys}
        if outermost:
            self._unscannable.add(family)

    @property
    def readable(self) -> bool:
        """Whether no read will fail, so that the simulator can safely read through the node's own code."""
        return not self.corrupted and self.device.failing is not Call.READ

    @override
    def get(self, family: Family, key: bytes) -> bytes | None:
        """See Storage."""
        return self.get_many(family, [key])[0]

    @override
    def get_many(self, family: Family, keys: Sequence[bytes]) -> list[bytes | None]:
        """See Storage."""
        self.device.serve(Call.READ)
        values = super().get_many(family, keys)
        for key, value in zip(keys, values, strict=True) if self.corrupted else ():
            if value is not None and value is self.corrupted.get((family, key)):
                raise StorageCorrupt(f"the block of {family.name} with {key.hex()} does not check")
        return values

    @override
    def scan(
        self, family: Family, start: bytes, end_exclusive: bytes, *, reverse: bool = False, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        """See Storage."""
        self.device.serve(Call.READ)
        rows = super().scan(family, start, end_exclusive, reverse=reverse, limit=limit)
        if rows and len(rows) == limit:
            start, end_exclusive = (rows[-1][0], end_exclusive) if reverse else (start, rows[-1][0] + b"\0")
        across = any(one is family and start <= key < end_exclusive for one, key in self.corrupted)
        if across or family in self._unscannable:
            raise StorageCorrupt(f"a block of {family.name} behind {start.hex()} does not check")
        return rows

    def copy(self) -> DatabaseCopy:
        """Copy the current contents, for `fill`."""
        batch = self.new_batch()
        for family in Family:
            for key in self.keys(family):
                batch.put(family, key, self.peek(family, key) or b"")
        steps = [
            step._replace(term=self.shadow.visible[step.group_id].terms[step.log_index])
            if step.what is Did.PUT
            else step
            for step in steps_of(batch.changes)
        ]
        return DatabaseCopy(self.database_id(), batch, self.sequence_number(), steps)

    def fill(self, copy: DatabaseCopy) -> None:
        """Load and sync a copy made by `copy`."""
        super().write(copy.batch)
        self.shadow.wrote(copy.steps)
        self.sync()
        self._sequence_number = copy.sequence

    @override
    def crash(self, keep: int = 0) -> None:
        """See MemoryStorage."""
        super().crash(keep)
        self.refusing = False
        self._unsynced_sizes.clear()
        self.shadow.crashed(keep)


class SimQuarantine:
    """The Quarantine of an in-memory database. Reading it changes nothing."""

    def __init__(self, database: MemoryDatabase, draw: Callable[[int], bytes]) -> None:
        self._moved = database.moved
        self._draw = draw

    def folders(self) -> list[str]:
        """See Quarantine."""
        return sorted(self._moved)

    def scratch_copy(self, folder: str) -> MemoryDatabase:
        """See Quarantine."""
        twin = MemoryDatabase(MemoryFileSystem(), self._draw)
        twin.storage = self._moved[folder]
        return twin

    def free_bytes(self) -> int:
        """See Quarantine."""
        return 1 << 40

    def drop_scratch_copies(self) -> None:
        """See Quarantine."""
