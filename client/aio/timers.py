"""Cancels delayed messages, and commits, rolls back and checks half messages."""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from types import TracebackType
from typing import Any, Self

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.background import Background
from quorumlog.aio.cluster import ATTEMPT_SECONDS, Cluster, Deadline
from quorumlog.aio.rpc.channels import Connection
from quorumlog.core.handles import Handle
from quorumlog.core.producer.timing import valid_name
from quorumlog.core.queues.job import headers_of
from quorumlog.core.received_headers import as_received
from quorumlog.errors import AlreadyResolved, InvalidRequest, Outcome, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import UnresolvedMessage
from quorumlog.util.durations import Timeout, limit
from quorumlog.util.threads import in_thread

POLL_SECONDS = 1.0

Check = Callable[[UnresolvedMessage], bool | Awaitable[bool | None] | None]

_log = logging.getLogger("quorumlog")
_OUTCOMES: dict[int, tuple[str, Outcome]] = {
    pb.ResolveResponse.CANCELLED: ("rolled back", Outcome.NOT_APPENDED),
    pb.ResolveResponse.SENT: ("committed", Outcome.NONE),
    pb.ResolveResponse.FORGOTTEN: ("resolved, too long ago to tell how", Outcome.UNKNOWN),
}


async def resolve(cluster: Cluster, request: pb.ResolveRequest, timeout: Timeout) -> int:
    """Send a request to its partition's leader, and return the resolution."""
    return (await _ask_leader(cluster, request, timeout)).resolution


async def _ask_leader(cluster: Cluster, request: pb.ResolveRequest, timeout: Timeout) -> pb.ResolveResponse:
    async def call(connection: Connection, seconds: float) -> pb.ResolveResponse:
        return await connection.scheduling.Resolve(request, timeout=seconds)

    return await cluster.ask_partition_leader(request.topic, request.partition, call, limit("timeout", timeout))


async def decide(cluster: Cluster, text: str, timeout: Timeout, *, commit: bool) -> pb.ResolveResponse:
    """Commit or cancel the message with this handle."""
    handle = Handle.parse(text)
    request = pb.ResolveRequest(topic_id=handle.topic_id, topic=handle.topic, partition=handle.partition)
    setattr(request, "commit" if commit else "cancel", handle.timer_id)
    response = await _ask_leader(cluster, request, timeout)
    if response.resolution == pb.ResolveResponse.NOT_FOUND:
        raise InvalidRequest(f"unknown handle {handle}", hint="an unsafe recovery may have lost it: send it again")
    return response


async def cancel(cluster: Cluster, handle: str, timeout: Timeout) -> bool:
    """See `Client.cancel`."""
    return (await decide(cluster, handle, timeout, commit=False)).resolution == pb.ResolveResponse.CANCELLED


class HalfMessage:
    """A stored message that nobody sees until it is committed; made by `Producer.prepare`.

    Save `id` in your own transaction. As a context manager it commits when the block ends. An exception leaves the
    decision to the checker, because your transaction may have committed all the same.
    """

    def __init__(self, cluster: Cluster, handle: str) -> None:
        self.id = handle
        self._cluster = cluster
        self._decided = False
        self._is_rolled_back = False

    async def commit(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Let the message be delivered. Safe to repeat.

        Raises:
            AlreadyResolved: it was rolled back first.
        """
        await self._resolve(pb.ResolveResponse.SENT, timeout)

    async def rollback(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Drop the message. Safe to repeat.

        Raises:
            AlreadyResolved: it was committed first.
        """
        await self._resolve(pb.ResolveResponse.CANCELLED, timeout)

    async def _resolve(self, wanted: int, timeout: Timeout) -> None:
        self._decided = True
        response = await decide(self._cluster, self.id, timeout, commit=wanted == pb.ResolveResponse.SENT)
        resolution = response.resolution
        self._is_rolled_back = resolution == pb.ResolveResponse.CANCELLED
        if resolution != wanted:
            what, outcome = _OUTCOMES[resolution]
            raise AlreadyResolved(
                f"half message {self.id} was already {what}",
                hint="a checker must store its answer where the transaction conflicts with it: "
                "see docs/messaging/scheduling.md",
                outcome=outcome,
            )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None and not self._decided:
            await self.commit()


class Preparing:
    """What `Producer.prepare` returns: `await` it for the half message, or use it with `async with`."""

    def __init__(self, work: Coroutine[Any, Any, HalfMessage]) -> None:
        self._work = work

    def __await__(self) -> Generator[Any, None, HalfMessage]:
        return self._work.__await__()

    async def __aenter__(self) -> HalfMessage:
        self._half = await self._work
        return self._half

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._half.__aexit__(kind, error, trace)


class Checker:
    """Answers check-backs in the background until it or its client is closed; made by `Client.checker`."""

    def __init__(self, cluster: Cluster, name: str, check: Check) -> None:
        if not callable(check):
            raise InvalidRequest(f"check={check!r} is not a function", hint="pass one that returns True, False or None")
        self._cluster = cluster
        self._name = valid_name("checker", name)
        self._check = check
        self._one_at_a_time = asyncio.Lock()
        self._warned: set[str] = set()
        self._task = Background(self._run)

    @property
    def closed(self) -> bool:
        """Whether it has stopped."""
        return self._task.done()

    async def close(self, *, timeout: Timeout = None) -> None:
        """Stop. A message that is being checked will be checked again."""
        self._task.cancel()
        await asyncio.wait([self._task], timeout=limit("timeout", timeout))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _run(self) -> None:
        while not self._cluster.pool.closed:
            if not self._cluster.cache.nodes:  # a lazy client
                await self._cluster.refresh_nodes()
            addresses = self._cluster.cache.addresses() or self._cluster.bootstrap
            await asyncio.gather(*map(self._poll, addresses), asyncio.sleep(POLL_SECONDS))

    async def _poll(self, address: str) -> None:
        async def call(connection: Connection, seconds: float) -> pb.ChecksResponse:
            return await connection.scheduling.Checks(pb.ChecksRequest(checker=self._name), timeout=seconds)

        # Bounded, so that a node that always has more does not keep the others from their next turn.
        turn = Deadline(ATTEMPT_SECONDS)
        try:
            while (
                not turn.passed
                and (due := await self._cluster.ask(address, call, ATTEMPT_SECONDS, awaited=False)).records
            ):
                for timer_id, row in zip(due.timer_ids, due.records, strict=True):
                    handle = str(Handle(due.topic, due.topic_id, due.partition, timer_id))
                    key, value = row.key if row.HasField("key") else None, row.value if row.HasField("value") else None
                    await self._answer(UnresolvedMessage(handle, due.topic, key, value, as_received(headers_of(row))))
        except QuorumlogError as error:
            if not error.may_pass and error.code not in self._warned:
                self._warned.add(error.code)
                _log.warning("checker %s cannot poll %s: %s", self._name, address, error)

    async def _answer(self, message: UnresolvedMessage) -> None:
        try:
            async with self._one_at_a_time:
                verdict: object = await in_thread(partial(self._check, message))
                if inspect.isawaitable(verdict):
                    verdict = await verdict
            if verdict is True:
                await HalfMessage(self._cluster, message.id).commit()
            elif verdict is False:
                await HalfMessage(self._cluster, message.id).rollback()
            elif verdict is not None:
                _log.error("checker %s returned %.100r instead of True, False or None", self._name, verdict)
        except Exception:  # noqa: BLE001 - the node asks again
            _log.exception("checker %s did not resolve %s", self._name, message.id)
