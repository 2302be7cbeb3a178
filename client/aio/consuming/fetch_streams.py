"""Sends a consumer's fetches over `Subscribe` streams, where quiet partitions cost the node nothing."""

import asyncio
import contextlib

from grpc import aio

from quorumlog.aio.rpc.channels import Connection, no_answer, rpc_failed
from quorumlog.core.consumer.fetch_requests import Fetch, FetchSettings
from quorumlog.core.consumer.fetch_session import FetchSession
from quorumlog.errors import QuorumlogError, Retriable, from_wire
from quorumlog.proto import client_pb2 as pb

# An unused stream holds memory on its node.
IDLE_SECONDS = 10.0
# A new stream costs about as much as listing this many partitions in a request.
_OPENING_COST = 32
_TICK_SECONDS = 0.25


class _Stream:
    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.call = connection.log.Subscribe()
        self.session = FetchSession()
        self._timer: asyncio.TimerHandle | None = None

    async def fetch(self, fetch: Fetch, settings: FetchSettings) -> pb.FetchResponse:
        """Raises QuorumlogError."""
        message = self.session.request(fetch, settings)
        _ask_for_merging(message.fetch.request, settings)
        try:
            async with asyncio.timeout(None) as scope:
                self._count_down(scope, fetch.timeout(settings))
                with contextlib.suppress(aio.AioRpcError, asyncio.InvalidStateError):  # the read says why
                    await self.call.write(message)
                response = await self.call.read()
        except TimeoutError:
            raise no_answer(fetch.address) from None
        except aio.AioRpcError as error:
            raise rpc_failed(fetch.address, error) from error
        finally:
            if self._timer is not None:
                self._timer.cancel()
        if not isinstance(response, pb.FetchResponse):
            raise Retriable(f"{fetch.address} ended the stream", hint="the node may be stopping")
        if response.error.code != pb.OK:
            raise from_wire(response.error)
        self.session.answered(response)
        return response

    def _count_down(self, scope: asyncio.Timeout, seconds: float) -> None:
        """Count the timeout in ticks, so that a blocked event loop does not make the node look unresponsive."""
        loop = asyncio.get_running_loop()
        if seconds > 0:
            self._timer = loop.call_later(min(seconds, _TICK_SECONDS), self._count_down, scope, seconds - _TICK_SECONDS)
        else:
            scope.reschedule(0)  # in the past, so it expires at once


class FetchStreams:
    """A stream carries one fetch at a time.

    The first fetch at a node, and the first after a failure, is a unary call: a stream that is refused while it is
    being written to can lose the reason. So are those with `any_replica`, which needs news of quiet partitions too.
    """

    def __init__(self) -> None:
        self._working: set[Connection] = set()
        self._idle: dict[_Stream, asyncio.TimerHandle] = {}

    async def fetch(self, connection: Connection, fetch: Fetch, settings: FetchSettings) -> pb.FetchResponse:
        """Return the response, which may leave quiet partitions out. Raises QuorumlogError or AioRpcError."""
        if connection in self._working and not settings.any_replica:
            try:
                return await self._on_stream(connection, fetch, settings)
            except QuorumlogError as error:
                self._working.discard(connection)
                for stream in [one for one in self._idle if one.connection is connection]:
                    self._close(stream)
                if error.retriable:
                    raise
                # A unary call may still succeed: it logs in again.
        _ask_for_merging(request := fetch.request(settings), settings)
        response = await connection.log.Fetch(request, timeout=fetch.timeout(settings))
        self._working.add(connection)
        return response

    async def _on_stream(self, connection: Connection, fetch: Fetch, settings: FetchSettings) -> pb.FetchResponse:
        stream = self._take_closest(connection, fetch) or _Stream(connection)
        try:
            response = await stream.fetch(fetch, settings)
        except BaseException:
            stream.call.cancel()
            raise
        self._idle[stream] = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._close, stream)
        return response

    def _take_closest(self, connection: Connection, fetch: Fetch) -> _Stream | None:
        distances = {one: one.session.distance(fetch) for one in self._idle if one.connection is connection}
        closest = min(distances, key=distances.__getitem__, default=None)
        if closest is None or distances[closest] > len(fetch.generations) + _OPENING_COST * len(distances):
            return None
        self._idle.pop(closest).cancel()
        return closest

    def _close(self, stream: _Stream) -> None:
        self._idle.pop(stream).cancel()
        stream.call.cancel()

    def close(self) -> None:
        """End the unused streams. The others end when their fetches are cancelled."""
        for stream in list(self._idle):
            self._close(stream)


def _ask_for_merging(request: pb.FetchRequest, settings: FetchSettings) -> None:
    """Let the node merge small batches, which are costly to decode one by one."""
    for wanted in request.partitions:
        wanted.merging = pb.MERGE_SMALL if settings.merges_batches else pb.MERGE_NONE
