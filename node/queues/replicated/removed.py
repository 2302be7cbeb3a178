"""The messages that have left the middle of a backlog, at one bit for each offset. Cursors skip them.

Such a message is settled unless it has a row: a fair queue opens messages ahead of the cursor.
"""

from collections.abc import Mapping, MutableMapping
from typing import Final

BITMAP_OFFSETS: Final = 1024


class Removed:
    """A set of offsets; see `QueueUpdate.removed`."""

    def __init__(self, bitmaps: Mapping[int, int] | None = None) -> None:
        self.bitmaps = dict(bitmaps or {})
        """By block of offsets. None is zero."""
        self._changed: set[int] = set()
        self._first_block = 0

    def __contains__(self, offset: int) -> bool:
        block, bit = divmod(offset, BITMAP_OFFSETS)
        return bool(self.bitmaps.get(block, 0) >> bit & 1)

    def add(self, offset: int) -> None:
        block, bit = divmod(offset, BITMAP_OFFSETS)
        self.bitmaps[block] = self.bitmaps.get(block, 0) | 1 << bit
        self._changed.add(block)

    def skip(self, offset: int) -> int:
        """The first offset from this one on that was not removed."""
        while (bits := self.bitmaps.get(offset // BITMAP_OFFSETS, 0) >> offset % BITMAP_OFFSETS) & 1:
            offset += (bits ^ (bits + 1)).bit_length() - 1  # the number of trailing ones
        return offset

    def first_in(self, start: int, stop: int) -> int:
        """The first removed offset in a short range, or `stop`."""
        while start < stop:
            block, bit = divmod(start, BITMAP_OFFSETS)
            if bits := self.bitmaps.get(block, 0) >> bit:
                return min(stop, start + (bits & -bits).bit_length() - 1)
            start = (block + 1) * BITMAP_OFFSETS
        return stop

    @property
    def end(self) -> int:
        """The offset after the last removed one; 0 if there is none."""
        block = max(self.bitmaps, default=0)
        return block * BITMAP_OFFSETS + self.bitmaps.get(block, 0).bit_length()

    def write_changes(self, stored: MutableMapping[int, bytes], needed_from: int) -> None:
        """Forget the blocks below an offset, and move what has changed into an update."""
        if (first := needed_from // BITMAP_OFFSETS) != self._first_block:
            self._first_block = first
            for block in [block for block in self.bitmaps if block < first]:
                del self.bitmaps[block]
                self._changed.add(block)
        stored.update({block: _encode(self.bitmaps.get(block, 0)) for block in self._changed})
        self._changed.clear()

    def apply(self, stored: Mapping[int, bytes]) -> None:
        for block, data in stored.items():
            if data:
                self.bitmaps[block] = int.from_bytes(data, "little")
            else:
                self.bitmaps.pop(block, None)

    def stored(self) -> dict[int, bytes]:
        return {block: _encode(bits) for block, bits in self.bitmaps.items()}


def _encode(bits: int) -> bytes:
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")
