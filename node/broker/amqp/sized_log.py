"""The log of a transient queue. It counts its memory, and can move its oldest records to disk."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Final, Protocol, override

from quorumlog.node.broker.amqp.spill_files import SpillFiles, SpillPage
from quorumlog.node.queues.log import NO_RECORD, RUN_BYTES, MemoryLog, NotLoaded
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import SpilledRecords

RECORD_OVERHEAD_BYTES: Final = 1024
PAGE_BYTES: Final = 256 << 10
PAGE_OFFSETS: Final = 1024
PAGE_MEMORY_BYTES: Final = 400
"""All that stays in memory of a page's records."""
_FIRST: Final = attrgetter("first")


class Total(Protocol):
    """Where a log counts its memory."""

    size_bytes: int


class SizedLog(MemoryLog):
    """Its size in memory is also added to `total`."""

    def __init__(self, total: Total, files: SpillFiles) -> None:
        super().__init__()
        self.size_bytes = 0
        self.spilled_bytes = 0
        self.warned = False
        self.wake: Callable[[], None] = lambda: None
        """Called when a read from disk is worth trying again."""
        self._total = total
        self._files = files
        self._sizes: dict[int, int] = {}
        self._pages: list[SpillPage] = []
        self._spilled_end = 0
        """The unsettled records below this offset are in pages, and the others in memory."""
        self._loading = False

    @override
    def append(self, record: pb.Record, now_ms: int) -> None:
        """See MemoryLog."""
        super().append(record, now_ms)
        size_bytes = record.ByteSize() + RECORD_OVERHEAD_BYTES
        self._sizes[record.offset] = size_bytes
        self.grow(size_bytes)

    @property
    def spillable_bytes(self) -> int:
        """About how much memory `spill` can free."""
        return self.size_bytes - PAGE_MEMORY_BYTES * len(self._pages) if self._records else 0

    def spill(self, room_bytes: float) -> int:
        """Move the oldest records in memory to one page, as far as there is room. Returns their size on disk."""
        first = next(iter(self._records))
        page = self._pages[-1] if self._pages else None
        if not page or page.size_bytes >= PAGE_BYTES or first >= page.first + PAGE_OFFSETS:
            page = self._files.new_page(first)
        rows = SpilledRecords()
        size_bytes = 0
        for offset, (record, appended_ms) in self._records.items():
            if page.size_bytes + size_bytes >= PAGE_BYTES or offset >= page.first + PAGE_OFFSETS:
                break
            if (size_bytes := size_bytes + self._sizes[offset] - RECORD_OVERHEAD_BYTES) > room_bytes:
                break
            rows.offsets.append(offset)
            rows.appended_ms.append(appended_ms)
            rows.records.append(record.SerializeToString())
        if not rows.offsets:
            return 0
        if not page.unsettled:
            self._pages.append(page)
            self.grow(PAGE_MEMORY_BYTES)
        for offset in rows.offsets:
            self.forget(offset)
            page.unsettled |= 1 << (offset - page.first)
        self._spilled_end = rows.offsets[-1] + 1
        self._files.append(page, data := rows.SerializeToString())
        self.spilled_bytes += len(data)
        return len(data)

    @override
    def read(self, offset: int) -> tuple[pb.Record, int]:
        """See QueueLog."""
        if offset >= self._spilled_end:
            return self._records.get(offset) or (NO_RECORD, 0)
        if (page := self._page_of(offset)) is None:
            return NO_RECORD, 0
        if (row := self._files.cached(page, offset)) is not None:
            return row
        if not self._loading:
            self._loading = True
            self._files.load(page, partial(self._on_read, page))
        raise NotLoaded

    @override
    def read_run(
        self, start: int, stop: int, bytes_max: int = RUN_BYTES
    ) -> tuple[list[int], list[tuple[pb.Record, int]]]:
        """See QueueLog. A spilled record is parsed at each read."""
        if start >= self._spilled_end:
            return super().read_run(start, stop)
        offsets = list[int]()
        rows = list[tuple[pb.Record, int]]()
        for offset in range(start, stop):
            try:
                row = self.read(offset)
            except NotLoaded:
                if not rows:
                    raise
                break
            if row[0] is not NO_RECORD:
                offsets.append(offset)
                rows.append(row)
                if (bytes_max := bytes_max - row[0].ByteSize()) < 0:
                    break
        return offsets, rows

    def _on_read(self, page: SpillPage, error: str) -> None:
        self.problem = error if page.unsettled else ""
        self._loading = False
        self.wake()

    def _page_of(self, offset: int) -> SpillPage | None:
        """The page that holds an offset; None if the record is settled."""
        if not (position := bisect_right(self._pages, offset, key=_FIRST)):
            return None
        page = self._pages[position - 1]
        return page if page.unsettled >> (offset - page.first) & 1 else None

    @override
    def forget(self, offset: int) -> None:
        """See MemoryLog."""
        if offset >= self._spilled_end:
            self._records.pop(offset, None)
            self.grow(-self._sizes.pop(offset, 0))
        elif (page := self._page_of(offset)) is not None:
            self._settle(page, 1 << (offset - page.first))

    def _settle(self, page: SpillPage, bits: int) -> None:
        page.unsettled &= ~bits
        if not page.unsettled:
            del self._pages[bisect_left(self._pages, page.first, key=_FIRST)]
            self._files.delete(page)
            self.spilled_bytes -= page.size_bytes
            self.problem = ""
            self.grow(-PAGE_MEMORY_BYTES)

    @override
    def _sweep(self, start: int, stop: int) -> None:
        """A purge may pass millions of spilled records, so they are freed by the page."""
        if start < min(stop, self._spilled_end):
            opened = self.state.open
            kept = dict[SpillPage, int]()
            for offset in range(start, stop) if stop - start < len(opened) else opened:
                if offset in opened and (page := self._page_of(offset)):
                    kept[page] = kept.get(page, 0) | 1 << (offset - page.first)
            first = max(0, bisect_right(self._pages, start, key=_FIRST) - 1)
            for page in reversed(self._pages[first : bisect_left(self._pages, stop, key=_FIRST)]):
                low, high = (min(max(0, offset - page.first), PAGE_OFFSETS) for offset in (start, stop))
                self._settle(page, ((1 << high) - (1 << low)) & ~kept.get(page, 0))
        super()._sweep(max(start, self._spilled_end), stop)

    @override
    def _advance_start(self, limit: int) -> None:
        self.start = max(self.start, min(limit, self._pages[0].first if self._pages else self._spilled_end))
        if not self._pages:
            super()._advance_start(limit)

    def clear(self) -> None:
        """Free all records."""
        for offset in list(self._sizes):
            self.forget(offset)
        while self._pages:
            self._settle(self._pages[-1], -1)

    def grow(self, size_bytes: int) -> None:
        """Count memory; negative when it is freed."""
        self.size_bytes += size_bytes
        self._total.size_bytes += size_bytes
