"""The device under a simulated data folder: one of the calls to come may end in an input/output error."""

from enum import Enum
from math import inf
from typing import override

from quorumlog.node.errors import StorageFailed
from quorumlog.node.storage.datadir.memory_files import MemoryFileSystem


class Call(Enum):
    """What a process asks of its disk."""

    READ = "read"
    """A read of the database."""

    CHANGE = "change"
    """A write or sync of the database or of a file, or a change of names."""


class Device:
    """Counts the calls of one kind down to the one that fails."""

    def __init__(self) -> None:
        self.failing: Call | None = None
        self._calls_left = 0
        self.bytes_per_second = inf

    def fail_after(self, call: Call, count: int) -> None:
        """Let `count` more calls of this kind succeed, and fail the next."""
        self.failing = call
        self._calls_left = count

    def heal(self) -> None:
        """Cancel the pending failure."""
        self.failing = None

    def serve(self, call: Call) -> None:
        """A call is about to be carried out. Raises StorageFailed."""
        if call is self.failing:
            self._calls_left -= 1
            if self._calls_left < 0:
                self.heal()
                raise StorageFailed(f"input/output error in a {call.value}: made to fail")


class SimFiles(MemoryFileSystem):
    """A data folder on a device."""

    def __init__(self, device: Device) -> None:
        super().__init__()
        self._device = device

    @override
    def step(self) -> None:
        """See MemoryFileSystem."""
        super().step()
        self._device.serve(Call.CHANGE)
