"""A topic as a live, read-only dict."""

import asyncio
import logging
from collections.abc import Generator
from dataclasses import replace
from typing import Any, Self, override

from quorumlog.aio.background import Background
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.consumer import Consumer
from quorumlog.aio.consuming.subscription import ConsumerSettings
from quorumlog.aio.offsets import list_offsets
from quorumlog.core.consumer.chunk import Chunk
from quorumlog.core.consumer.fetch_requests import FetchSettings
from quorumlog.core.consumer.table_rows import KeyInSeveralPartitions, TableRows
from quorumlog.core.consumer.table_view import TableView
from quorumlog.core.refusals import needing
from quorumlog.errors import (
    Closed,
    DecodeFailed,
    Diverged,
    InvalidRequest,
    OffsetOutOfRange,
    QuorumlogError,
    TimedOut,
    unexpected,
)
from quorumlog.util.durations import Timeout, limit
from quorumlog.util.process import PROCESS, check_process

POLL_SECONDS = 0.25
DELETION_SECONDS = 60.0
"""A table that has caught up remembers a deleted key at least this long, in case an older value is on its way."""

_log = logging.getLogger("quorumlog")


class Table[K = bytes, V = bytes](TableView[K, V]):
    """The latest value of each key of a topic, in memory and updated in the background; made by `Client.table`.

    `await` it or use `async with`. Reading never waits. While the cluster is unreachable it shows the last known
    values; after a permanent failure, such as the topic's deletion, every read raises that error.
    """

    def __init__(self, follower: TableFollower, raw_keys: bool, timeout: Timeout) -> None:
        self._follower = follower
        self._raw_keys = raw_keys
        self._timeout = timeout

    @override
    def _current(self) -> dict[K, V]:
        return self._follower.rows()

    async def _open(self) -> Self:
        try:
            await self.sync(timeout=self._timeout)
        except BaseException:
            await self.close()
            raise
        return self

    async def sync(self, *, timeout: Timeout = 30.0) -> None:
        """Wait until the table shows every record that was readable when this call began.

        Raises:
            TimedOut: it has not caught up within `timeout`.
        """
        await self._follower.catch_up(Deadline(limit("timeout", timeout)))

    async def close(self) -> None:
        """Stop updating, and free the rows. Closing the client does this too."""
        await self._follower.close()

    def __await__(self) -> Generator[Any, None, Self]:
        return self._open().__await__()

    async def __aenter__(self) -> Self:
        return await self._open()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __del__(self) -> None:
        self._follower.abandoned = True

    @override
    def __repr__(self) -> str:
        return f"<Table {self._follower.topic!r}>"


class TableFollower:
    """Reads a topic into a dict. If it may have missed a deletion, it loads a new dict and then switches over."""

    def __init__(self, cluster: Cluster, topic: str, fetch: FetchSettings) -> None:
        self.topic = topic
        self.closed = self.abandoned = False
        self._cluster = cluster
        self._fetch = fetch
        self._process = PROCESS.generation
        self._rows: dict[Any, Any] | None = None
        self._positions: dict[int, int] | None = None
        """By partition, the offset up to which `_rows` is complete; None while loading."""
        self._error: QuorumlogError | None = None
        self._advanced = asyncio.Event()
        self._task: Background[None] | None = None

    def rows(self) -> dict[Any, Any]:
        """Return the live dict."""
        rows = self._rows
        self._check()
        if rows is None:
            raise InvalidRequest("the table is not loaded", hint="write: table = await client.table(...)")
        return rows

    async def catch_up(self, deadline: Deadline) -> None:
        """Start reading if necessary, and wait until the current end of the topic is reached."""
        self._check()
        ends = await self._ends(deadline)
        self._check()
        self._task = self._task or Background(self._run)
        try:
            async with asyncio.timeout(deadline.left()):
                while self._error is None and not _reached(self._positions, ends):
                    self._advanced.clear()
                    await self._advanced.wait()
        except TimeoutError:
            message = f"the table of {self.topic} has not caught up within {deadline.timeout:g} s"
            raise TimedOut(message, hint="raise the timeout, or run quorumlog doctor") from None
        self._check()

    async def close(self, *, timeout: Timeout = None) -> None:
        """Stop reading."""
        self._end(Closed("the table is closed", hint="open another one: client.table(...)"))
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task], timeout=limit("timeout", timeout))

    def _check(self) -> None:
        check_process(self._process, "table")
        if self._error is not None:
            raise self._error.with_traceback(None)

    def _end(self, error: QuorumlogError) -> None:
        self._error, self._rows, self.closed = error, None, True
        self._advanced.set()

    async def _ends(self, deadline: Deadline) -> dict[int, int]:
        with needing("read"):
            topic = await self._cluster.topic(self.topic, deadline.left())
        listed = await list_offsets(self._cluster, topic, None, "latest", deadline)
        return {partition: end.offset for partition, end in listed.items()}

    async def _run(self) -> None:
        try:
            while not self.abandoned:
                try:
                    async with Consumer[Any, Any](
                        self._cluster, ConsumerSettings((self.topic,), self._fetch)
                    ) as consumer:
                        await self._follow(consumer)
                except KeyInSeveralPartitions:
                    self._fetch = replace(self._fetch, merges_batches=False)
                except (Diverged, OffsetOutOfRange) as error:
                    _log.warning("reloading the table of %s: %s", self.topic, error.message)
        except QuorumlogError as error:
            if isinstance(error, DecodeFailed):
                error.hint = "check the codec, or set on_decode_error"
            self._end(error)
        except Exception as error:  # noqa: BLE001 - raised to whoever reads the table
            self._end(unexpected(f"updating the table of {self.topic}", error))
        self._rows, self.closed = None, True

    async def _follow(self, consumer: Consumer[Any, Any]) -> None:
        self._positions = None
        positions: dict[int, int] = {}
        ends = await self._ends(Deadline(None))
        rows = TableRows(len(ends), dated=not self._fetch.merges_batches)
        forgetting = Deadline(DELETION_SECONDS)
        await consumer.open()
        while not self.abandoned:
            if self._rows is rows.values or _reached(positions, ends):
                self._rows = rows.values
                self._positions = positions
                self._advanced.set()
            chunk = await consumer.next_chunk(Deadline(POLL_SECONDS))
            cursors = consumer._core.cursors.values()
            if any(cursor.missed_tombstones for cursor in cursors):
                return
            reached = {one: one.next_offset() if one.buffered_bytes else one.fetch_offset for one in cursors}
            # Below the compacted offset, a key may be missing whose newer record is still to come.
            complete_from = {one: one.compacted_offset for one in cursors}
            if chunk is not None:
                await _apply(chunk, rows)
                if chunk.unfinished:  # its turn has ended
                    reached[chunk.cursor] = chunk.cursor.next_offset()
            positions.update({one.tp.partition: at for one, at in reached.items() if at >= complete_from[one]})
            for one, at in reached.items():
                rows.drop_expired(one, at)
            if forgetting.passed and all(
                not one.failures and at >= one.high_watermark >= 0 for one, at in reached.items()
            ):
                rows.forget_deletions()
                forgetting = Deadline(DELETION_SECONDS)


async def _apply(chunk: Chunk, rows: TableRows) -> None:
    rows.begin(chunk)
    while records := chunk.next_list():
        try:
            rows.apply(records)
        except TypeError as error:
            hint = "use a key_codec that returns str, numbers or a frozen dataclass"
            raise InvalidRequest(f"a decoded key cannot be a dict key: {error}", hint=hint) from error
        await asyncio.sleep(0)


def _reached(positions: dict[int, int] | None, ends: dict[int, int]) -> bool:
    return positions is not None and all(positions.get(partition, 0) >= end for partition, end in ends.items())
