"""Collects the garbage in Python's heap before it costs the node its clients.

Connections and requests are freed by their reference counts. What a reference cycle keeps, such as a deleted queue or a
failed gRPC call, waits for Python's collector. That counts allocations and knows nothing of `memory_bytes`.

A full collection stops the node for a time that grows with the heap. A small heap is therefore collected often. A large
one would cost the node its leaderships, so it is collected only when memory is low.
"""

import asyncio
import gc
import sys
from typing import Final

from quorumlog.node.net.shedding import PAUSE_SHARE
from quorumlog.node.util.resident import resident_bytes

SMALL_HEAP_BLOCKS_MAX: Final = 1_000_000
"""So many allocations take about 0.3 s to search, well within an election timeout."""
SMALL_HEAP_GROWTH_BLOCKS: Final = 250_000
"""The growth after which a small heap is collected."""
LARGE_HEAP_GROWTH_SHARE: Final = 1 / 16
"""The same for a large heap, as a share of `memory_bytes`."""
BLOCK_BYTES: Final = 128
"""The estimated mean size of one allocation."""
CHECK_SECONDS: Final = 1.0
_YOUNG_GENERATIONS: Final = 1


class GarbageLimit:
    """Collects garbage when the heap has grown since the last full collection. Create it after `gc.freeze`.

    Growth is counted in Python's allocations. The resident size would not do: it need not fall after a collection.
    """

    def __init__(self, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        self._frozen_blocks = sys.getallocatedblocks()
        """The part of the heap that no collection searches."""
        self._live_blocks = self._frozen_blocks
        """The size of the heap after the last full collection."""

    def check(self) -> None:
        """Collect, if that is due."""
        blocks = sys.getallocatedblocks()
        if blocks - self._frozen_blocks <= SMALL_HEAP_BLOCKS_MAX:
            self._collect_after(SMALL_HEAP_GROWTH_BLOCKS, blocks)
        elif resident_bytes() > self._memory_bytes * PAUSE_SHARE:
            self._collect_after(self._memory_bytes * LARGE_HEAP_GROWTH_SHARE / BLOCK_BYTES, blocks)

    def watch(self) -> None:
        """Check now, and for as long as the event loop runs."""
        asyncio.get_running_loop().call_later(CHECK_SECONDS, self.watch)
        self.check()

    def _collect_after(self, growth_blocks: float, blocks: int) -> None:
        """Young objects come first, because they take far less time."""
        if blocks - self._live_blocks < growth_blocks:
            return
        gc.collect(_YOUNG_GENERATIONS)
        if sys.getallocatedblocks() - self._live_blocks >= growth_blocks / 2:
            gc.collect()
            self._live_blocks = sys.getallocatedblocks()
