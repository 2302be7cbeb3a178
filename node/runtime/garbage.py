"""Keeps the garbage in Python's heap within a share of the node's memory.

Connections and requests are freed by their reference counts. What a reference cycle keeps, such as a deleted queue or a
failed gRPC call, waits for Python's collector. That counts allocations and knows nothing of `memory_bytes`.
"""

import asyncio
import gc
import sys
from typing import Final

GARBAGE_SHARE: Final = 1 / 16
"""The share of `memory_bytes` that garbage may take. A full collection stops the node, so it must be rare."""
BLOCK_BYTES: Final = 128
"""The estimated mean size of one allocation."""
CHECK_SECONDS: Final = 1.0
_YOUNG_GENERATIONS: Final = 1


class GarbageLimit:
    """Collects garbage when the heap has grown by the share since the last full collection.

    It counts Python's allocations. The resident size would not do, because it need not fall after a collection.
    """

    def __init__(self, memory_bytes: int) -> None:
        self._growth_blocks_max = memory_bytes * GARBAGE_SHARE / BLOCK_BYTES
        self._live_blocks = sys.getallocatedblocks()
        """The size of the heap after the last full collection."""

    def check(self) -> None:
        """Collect, if that is due. Young objects come first, because they take far less time."""
        if self._growth_blocks() < self._growth_blocks_max:
            return
        gc.collect(_YOUNG_GENERATIONS)
        if self._growth_blocks() >= self._growth_blocks_max / 2:
            gc.collect()
            self._live_blocks = sys.getallocatedblocks()

    def watch(self) -> None:
        """Check now, and for as long as the event loop runs."""
        asyncio.get_running_loop().call_later(CHECK_SECONDS, self.watch)
        self.check()

    def _growth_blocks(self) -> int:
        return sys.getallocatedblocks() - self._live_blocks
