"""Sends the fetches that a consumer's core plans, and passes the responses back."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any

from grpc import aio

from quorumlog.aio.background import Background
from quorumlog.aio.cluster import ATTEMPT_SECONDS, Cluster
from quorumlog.aio.consuming.archive_notices import ArchiveNotices
from quorumlog.aio.consuming.fetch_streams import FetchStreams
from quorumlog.aio.rpc.channels import Connection, rpc_failed
from quorumlog.core.consumer.fetch_requests import Fetch, Lookup
from quorumlog.core.consumer.fetcher import FetchCore
from quorumlog.core.refusals import refusal_of
from quorumlog.errors import QuorumlogError, unexpected
from quorumlog.proto import client_pb2 as pb
from quorumlog.util.backoff import until_elected
from quorumlog.util.clock import monotonic

_VISITS_PER_CHUNK = 128


class Fetcher:
    """The IO of a consumer's fetching: several long polls at a time, each partition in at most one of them.

    Args:
        cluster: sends the requests.
        core: decides what to fetch.
    """

    def __init__(self, cluster: Cluster, core: FetchCore) -> None:
        self._cluster = cluster
        self._core = core
        self._streams = FetchStreams()
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[object, Background[None]] = {}
        """The task of each request in flight."""
        self._timer: asyncio.TimerHandle | None = None
        self._refresher: Background[None] | None = None
        self._scheduled = False
        self._chunks_since_pump = 0
        self._stopped = False
        self.news = asyncio.Event()
        self._notices = ArchiveNotices(cluster)

    def wake(self) -> None:
        """Schedule a check for partitions that can be fetched."""
        if not self._scheduled and not self._stopped:
            self._scheduled = True
            self._loop.call_soon(self._pump)

    def wake_for_chunk(self) -> None:
        """`wake`, but less often with many partitions: it visits them all, and each may have a small chunk."""
        self._chunks_since_pump += 1
        if self._chunks_since_pump * _VISITS_PER_CHUNK >= len(self._core.cursors):
            self.wake()

    async def finish_notices(self, timeout: float | None) -> None:
        """Wait until it is known whether the consumer has passed over archived records."""
        self._check_for_archives()
        await self._notices.finish(timeout)

    def _check_for_archives(self) -> None:
        if self._core.maybe_archived and not self._stopped:
            self._notices.check(self._core.maybe_archived)
            self._core.maybe_archived.clear()

    async def stop(self) -> None:
        """End everything in flight."""
        self._stopped = True
        self._streams.close()
        if self._timer is not None:
            self._timer.cancel()
        tasks = [*self._tasks.values(), *([self._refresher] if self._refresher is not None else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(self._notices.stop(), *tasks, return_exceptions=True)

    def _pump(self) -> None:
        self._scheduled, self._chunks_since_pump = False, 0
        if self._stopped:
            return
        now = monotonic()
        core = self._core
        self._start_requests(now)
        if core.maybe_archived:
            self._check_for_archives()
        if core.leaderless and self._refresher is None:
            self._refresher = Background(self._find_leaders)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        at = core.next_wakeup(now)
        if at is not None:
            self._timer = self._loop.call_later(max(0.001, at - now), self.wake)

    def _start_requests(self, now: float) -> None:
        for lookup in self._core.lookups(now):
            self._spawn(lookup, partial(self._look_up, lookup))
        for fetch in self._core.give_up_idle(now):
            if fetch in self._tasks:  # a channel that closes cancels its calls
                self._tasks[fetch].cancel()
        for fetch in self._core.fetches(now):
            self._spawn(fetch, partial(self._fetch, fetch))

    def _spawn(self, asked: object, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        task = Background(work)
        self._tasks[asked] = task
        task.add_done_callback(lambda _: self._tasks.pop(asked))

    async def _fetch(self, fetch: Fetch) -> None:
        try:
            connection = await self._cluster.pool.get(fetch.address, ATTEMPT_SECONDS)
            response = await self._streams.fetch(connection, fetch, self._core.settings)
            self._cluster.heard(fetch.address)
            self._core.fetched(fetch, response, monotonic())
        except aio.AioRpcError as error:
            self._fetch_failed(fetch, rpc_failed(fetch.address, error))
        except QuorumlogError as error:
            self._fetch_failed(fetch, error)
        except Exception as error:  # noqa: BLE001 - nobody awaits this task, so the next read raises it
            self._core.failed(fetch, unexpected(f"fetching from {fetch.address}", error), monotonic())
        self.news.set()
        self.wake()

    def _fetch_failed(self, fetch: Fetch, error: QuorumlogError) -> None:
        self._core.failed(fetch, error, monotonic())
        self._cluster.mention(error, fetch.asked_at)

    async def _look_up(self, lookup: Lookup) -> None:
        began = monotonic()
        try:
            connection = await self._cluster.pool.get(lookup.address, ATTEMPT_SECONDS)
            stops = await self._list_offsets(connection, lookup, lookup.stops)
            starts = await self._list_offsets(connection, lookup, lookup.starts)
            self._core.looked_up(lookup, stops, starts, monotonic())
        except aio.AioRpcError as error:
            self._core.failed(lookup, rpc_failed(lookup.address, error), monotonic())
        except QuorumlogError as error:
            self._core.failed(lookup, error, monotonic())
            self._cluster.mention(error, began)
        except Exception as error:  # noqa: BLE001 - as above
            self._core.failed(lookup, unexpected(f"asking {lookup.address} for offsets", error), monotonic())
        self.news.set()
        self.wake()

    async def _list_offsets(
        self, connection: Connection, lookup: Lookup, request: pb.ListOffsetsRequest
    ) -> pb.ListOffsetsResponse:
        """Answer one of a lookup's two requests."""
        return await list_offsets(connection, request)

    async def _find_leaders(self) -> None:
        began = monotonic()
        topics: set[str] = set()
        try:
            while self._core.leaderless and not self._stopped:
                topics = set(self._core.leaderless)
                self._core.leaderless.clear()
                try:
                    failed = await self._cluster.refresh(topics, ATTEMPT_SECONDS)
                except QuorumlogError as error:
                    failed = dict.fromkeys(topics, error)
                self._give_up(
                    {topic: refusal_of("read", cause) for topic, cause in failed.items() if not cause.may_pass}
                )
                self._pump()  # also tells whether anything is still without a leader
                if self._core.leaderless:
                    self._cluster.waiting_for_leaders(self._core.leaderless, began)
                    await asyncio.sleep(until_elected(monotonic() - began, self._cluster.rng))
        except Exception as error:  # noqa: BLE001 - nobody awaits this task, so the next read raises it
            cause = unexpected("the leader lookup", error)
            self._give_up(dict.fromkeys(topics | self._core.leaderless, cause))
        except asyncio.CancelledError:
            self._core.leaderless |= topics
            raise
        self._refresher = None

    def _give_up(self, failed: Mapping[str, QuorumlogError]) -> None:
        for cursor in self._core.cursors.values():
            cause = failed.get(cursor.tp.topic)
            if cause is not None:
                self._core.back_off(cursor, cause, monotonic())
        self.news.set()


async def list_offsets(connection: Connection, request: pb.ListOffsetsRequest) -> pb.ListOffsetsResponse:
    """Ask one node, unless the request is empty."""
    if not request.partitions:
        return pb.ListOffsetsResponse()
    return await connection.log.ListOffsets(request, timeout=ATTEMPT_SECONDS)
