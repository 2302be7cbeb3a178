"""The log of a transient queue, which counts its memory."""

from __future__ import annotations

from typing import Final, Protocol

from quorumlog.node.queues.log import MemoryLog
from quorumlog.proto import client_pb2 as pb

RECORD_OVERHEAD_BYTES: Final = 1024


class _Total(Protocol):
    size_bytes: int


class SizedLog(MemoryLog):
    """Its size is also added to `total`."""

    def __init__(self, total: _Total) -> None:
        super().__init__()
        self.size_bytes = 0
        self.warned = False
        self._total = total
        self._sizes: dict[int, int] = {}

    def append(self, record: pb.Record, now_ms: int) -> None:
        """See MemoryLog."""
        super().append(record, now_ms)
        self._sizes[record.offset] = size_bytes = record.ByteSize() + RECORD_OVERHEAD_BYTES
        self.grow(size_bytes)

    def forget(self, offset: int) -> None:
        """See MemoryLog."""
        super().forget(offset)
        self.grow(-self._sizes.pop(offset, 0))

    def clear(self) -> None:
        """Free all records."""
        for offset in list(self._sizes):
            self.forget(offset)

    def grow(self, size_bytes: int) -> None:
        """Count memory; negative when it is freed."""
        self.size_bytes += size_bytes
        self._total.size_bytes += size_bytes
