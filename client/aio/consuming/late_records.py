"""Moves a group member's stop at a time past the records that arrived late.

Timestamps are in no order, so earlier records may follow the first one that is too late. A consumer without a group
reads on to the end, and leaves out what is too late. A group would commit what it leaves out, and never get it. So it
reads everything up to the last record that is early enough.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from quorumlog.aio.background import Background
from quorumlog.aio.cluster import Cluster
from quorumlog.aio.consuming.fetcher import Fetcher
from quorumlog.core.consumer.chunk import Chunk
from quorumlog.core.consumer.cursor import Cursor
from quorumlog.core.consumer.fetcher import FetchCore
from quorumlog.records import Offset, TopicPartition


class LateRecords:
    """Searches the rest of each partition of `core` once, after that has reached its first record from `stop_ms` on."""

    def __init__(
        self,
        cluster: Cluster,
        core: FetchCore,
        stop_ms: int,
        new_fetcher: Callable[[FetchCore], Fetcher],
        on_change: Callable[[], None],
    ) -> None:
        self._cluster = cluster
        self._core = core
        self._settings = replace(core.settings, stop="latest", before_ms=stop_ms, new_chunk=Chunk)
        self._new_fetcher = new_fetcher
        self._on_change = on_change
        self._searched: set[Cursor] = set()
        """The cursors whose stops are final."""
        self.search: Background[None] | None = None
        """The search that is running, or whose outcome `begin` has yet to take."""

    @property
    def may_follow(self) -> bool:
        """Whether a stop may still move."""
        return not self._searched.issuperset(self._core.cursors.copy().values())

    def begin(self) -> None:
        """Search, unless that is under way. Raises the error of a search that has failed; the next call retries."""
        if self.search is not None and self.search.done():
            ended = self.search
            self.search = None
            ended.result()
        if self.search is None:
            cursors = [cursor for cursor in self._core.cursors.values() if cursor not in self._searched]
            self.search = Background(partial(self._move_stops, cursors))
            self.search.add_done_callback(lambda _: self._on_change())

    async def _move_stops(self, cursors: list[Cursor]) -> None:
        ends = await self._find_ends(cursors)
        for cursor in cursors:
            if cursor.tp in ends:
                cursor.stop = ends[cursor.tp]
                cursor.rewind()  # the rest of the batch at the former stop was dropped
        self._searched.update(cursors)

    async def _find_ends(self, cursors: list[Cursor]) -> dict[TopicPartition, int]:
        """Return the offset after each partition's last late record."""
        scan = FetchCore(self._settings, self._cluster.cache, self._cluster.rng)
        for cursor in cursors:
            scan.add(cursor.tp, cursor.topic_id, Offset(cursor.next_offset()))
        fetcher = self._new_fetcher(scan)
        ends = {}
        try:
            while not scan.at_stop:
                fetcher.news.clear()
                fetcher.wake()
                if (chunk := scan.take()) is None:
                    await fetcher.news.wait()
                    continue
                while records := chunk.next_list():
                    ends[chunk.cursor.tp] = records[-1].offset + 1
                await asyncio.sleep(0)
        finally:
            await fetcher.stop()
        return ends
