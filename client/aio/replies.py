"""Request/reply. A request is an ordinary record; its reply comes through an inbox in one node's memory."""

import asyncio
import logging
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, TypeAlias

from grpc import aio

from quorumlog.aio.cluster import METADATA_SECONDS, Cluster, Deadline, ask_nodes
from quorumlog.aio.producer import Producer
from quorumlog.aio.rpc.channels import Connection
from quorumlog.codecs import Codec, decode_reply_value
from quorumlog.core.producer.batch import Headers
from quorumlog.core.queues.job import headers_of
from quorumlog.core.replies import ReplyFuture, reply_header
from quorumlog.errors import (
    ConnectionFailed,
    DeliveryFailed,
    Fatal,
    Outcome,
    QuorumlogError,
    RequestFailed,
    Retriable,
    TimedOut,
    client_closed,
)
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.replies import ACCEPTS_ERROR, REPLY_ERROR
from quorumlog.records import Reply
from quorumlog.util.clock import monotonic
from quorumlog.util.durations import Timeout
from quorumlog.util.process import PROCESS, check_process
from quorumlog.util.timeouts import within

REPLY_SECONDS = 5.0
RETRY_SECONDS = 0.1
SEARCHES = 4
"""Rounds over all nodes, at growing intervals, before a requester counts as gone: it may be reconnecting."""
HEDGE_SECONDS = 1.0
"""How long a reply waits for the requester's node before it is offered to the others too."""
ROUND_SECONDS = 0.25
WORKER_REPLY_SECONDS = 30.0
"""A worker acks the request once it gives up, so it tries for as long as a requester waits by default."""
PROBE_SECONDS = 1.0
"""The node of an inbox is probed after this long without a reply. A frozen node breaks no connection."""
PROBE_ANSWER_SECONDS = 1.5

_Stream: TypeAlias = "aio.StreamStreamCall[pb.InboxRequest, pb.InboxResponse]"

_log = logging.getLogger("quorumlog")


class Requester:
    """The inbox of a client, and the requests that wait for replies."""

    def __init__(self, cluster: Cluster, producer: Producer[Any, Any]) -> None:
        self._cluster = cluster
        self._producer = producer
        self._inbox_id = cluster.rng.randbytes(16)
        self._node_id = 0
        self._heard_at = 0.0
        self._opened = asyncio.Event()
        self._waiting: dict[int, asyncio.Future[Reply | QuorumlogError]] = {}
        self._error: QuorumlogError = client_closed(Outcome.UNKNOWN)
        self._task = asyncio.ensure_future(self._run())
        self._task.add_done_callback(self._on_ended)

    @property
    def closed(self) -> bool:
        """Whether the inbox has ended."""
        return self._task.done()

    async def close(self, *, timeout: Timeout = None) -> None:
        """Fail the requests that wait, and give up those that are not sent yet."""
        self._task.cancel()
        await asyncio.wait([self._task])
        with suppress(DeliveryFailed):
            await self._producer.close(timeout=0)

    async def request(self, topic: str, value: object, key: object, headers: Headers, timeout: float | None) -> Reply:
        """See `Client.request`."""
        # Whoever has read one request knows the inbox, and must not be able to answer the others.
        request_id, sent = self._cluster.rng.getrandbits(63), None
        answer = self._waiting[request_id] = asyncio.Future[Reply | QuorumlogError]()
        try:
            async with within(timeout):
                await self._opened.wait()
                if not answer.done():
                    headers += (reply_header(self._node_id, self._inbox_id, request_id), (ACCEPTS_ERROR, b"1"))
                    sent = await self._producer.send(topic, value, key=key, headers=headers, ttl=timeout)
                    await sent
                result = await answer
        except TimeoutError:
            stored = sent is not None and sent.done()
            raise TimedOut(
                f"no reply from {topic} within {timeout} s",
                hint="check that a worker runs and replies"
                if stored
                else "the request is unconfirmed: run quorumlog doctor",
                outcome=Outcome.NOT_APPENDED if sent is None else Outcome.UNKNOWN,
            ) from None
        finally:
            del self._waiting[request_id]
        if isinstance(result, QuorumlogError):
            raise result.with_traceback(None)
        if (reason := dict(result.headers).get(REPLY_ERROR)) is not None:
            raise RequestFailed(
                f"the request to {topic} failed: {reason.decode(errors='replace') or 'it was rejected'}",
                hint="see the worker's log or the queue's dead letters",
                outcome=Outcome.UNKNOWN,
            )
        return result

    async def _open(self, connection: Connection, seconds: float) -> tuple[str, _Stream]:
        stream, first = connection.scheduling.Inbox(), None
        try:
            with suppress(TimeoutError):
                async with within(seconds):
                    with suppress(asyncio.InvalidStateError):  # it has failed, and the read tells why
                        await stream.write(pb.InboxRequest(inbox_id=self._inbox_id))
                    first = await stream.read()
            if not isinstance(first, pb.InboxResponse):
                raise Retriable(f"{connection.address} did not open an inbox", hint="run quorumlog doctor")
        except BaseException:
            stream.cancel()
            raise
        self._node_id = first.node_id
        return connection.address, stream

    async def _run(self) -> None:
        # An inbox on a node that fell silent stays open, because that node may only be slow.
        readers: dict[str, asyncio.Task[None]] = {}
        try:
            while True:
                address, stream = await self._cluster.ask_anyone(self._open, None, METADATA_SECONDS)
                if (replaced := readers.get(address)) is not None:
                    asyncio.get_running_loop().call_later(REPLY_SECONDS, replaced.cancel)
                reader = readers[address] = asyncio.ensure_future(self._read(stream))
                reader.add_done_callback(partial(_cancel, stream))
                self._opened.set()
                await self._watch(address, reader)
                self._opened.clear()
                await asyncio.sleep(RETRY_SECONDS)
        except QuorumlogError as error:
            self._error = error
        finally:
            for reader in readers.values():
                reader.cancel()

    async def _read(self, stream: _Stream) -> None:
        with suppress(aio.AioRpcError):
            while isinstance(response := await stream.read(), pb.InboxResponse):
                row, self._heard_at = response.record, monotonic()
                self._answer(response.request_id, Reply(row.value if row.HasField("value") else None, headers_of(row)))

    async def _watch(self, address: str, reader: asyncio.Task[None]) -> None:
        """Return when the inbox has ended, or its node does not answer."""
        while not (await asyncio.wait([reader], timeout=PROBE_SECONDS))[0]:
            if (began := monotonic()) - self._heard_at >= PROBE_SECONDS:
                try:
                    await self._cluster.ask(address, ask_nodes, PROBE_ANSWER_SECONDS, awaited=False)
                except QuorumlogError as error:
                    if isinstance(error, TimedOut | ConnectionFailed) and self._heard_at < began:
                        return

    def _answer(self, request_id: int, result: Reply | QuorumlogError) -> None:
        if (answer := self._waiting.get(request_id)) is not None and not answer.done():
            answer.set_result(result)

    def _on_ended(self, _: object) -> None:
        for request_id in self._waiting:
            self._answer(request_id, self._error)
        self._opened.set()


def _cancel(stream: _Stream, _: object) -> None:
    stream.cancel()


def decode_reply(reply: Reply, codec: Codec[Any] | None) -> Reply:
    """Apply a request's `reply_codec`."""
    if codec is None or reply.value is None:
        return reply
    try:
        return reply._replace(value=decode_reply_value(codec, reply.value))
    except Exception as error:
        raise Fatal(
            f"cannot decode the reply {reply.value[:80]!r}: {error}",
            hint="the request was processed; set reply_codec to what the worker sends",
            outcome=Outcome.UNKNOWN,
        ) from error


async def send_reply(cluster: Cluster, node_id: int, reply: pb.ReplyRequest, timeout: float | None) -> bool:
    """Pass a reply to its inbox: on the node that the request named, or wherever it is now.

    A node that does not answer may only be slow, so the search goes on. If it is down, the requester gets
    `REPLY_SECONDS` to move.
    """
    delivered, denied, patience = False, set[int](), Deadline(REPLY_SECONDS)
    offers: dict[int, asyncio.Task[None]] = {}

    async def call(connection: Connection, seconds: float) -> pb.ReplyResponse:
        return await connection.scheduling.Reply(reply, timeout=seconds)

    async def offer(number: int, address: str) -> None:
        nonlocal delivered
        with suppress(Retriable):
            if (await cluster.ask(address, call, REPLY_SECONDS, awaited=False)).delivered:
                delivered = True
            else:
                denied.add(number)

    async def offer_to(numbers: set[int], seconds: float) -> None:
        for number in sorted(numbers - offers.keys()):
            offers[number] = asyncio.ensure_future(offer(number, cluster.cache.nodes[number].address))
        if numbers:
            await asyncio.wait([offers[number] for number in numbers], timeout=seconds)
        for number in [number for number, task in offers.items() if task.done() and not delivered]:
            offers.pop(number).result()

    async def is_gone() -> bool:
        if node_id in denied or node_id not in cluster.cache.nodes:
            return True
        if not patience.passed:
            return False
        await cluster.refresh_nodes()
        return bool(denied) and not (node_id in cluster.cache.nodes and cluster.cache.nodes[node_id].up)

    try:
        with suppress(TimeoutError):
            async with within(timeout):
                if node_id not in cluster.cache.nodes:
                    await cluster.connect(timeout)
                for search in count(1):
                    await offer_to(cluster.cache.nodes.keys() & {node_id}, HEDGE_SECONDS)
                    if not delivered:
                        await offer_to(cluster.cache.nodes.keys() - {node_id}, ROUND_SECONDS)
                    if delivered or (search >= SEARCHES and await is_gone()):
                        break
                    await asyncio.sleep(min(search, SEARCHES) * RETRY_SECONDS)
    finally:
        for task in offers.values():
            if not (task.cancel() or task.cancelled()):
                task.exception()  # or asyncio would log it
    return delivered


class Replier:
    """Sends a worker's replies in the background."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._loop = asyncio.get_running_loop()
        self._process = PROCESS.generation
        self._tasks: set[asyncio.Task[bool]] = set()

    def submit(self, node_id: int, reply: pb.ReplyRequest) -> ReplyFuture:
        """Start to send a reply. Safe to call from any thread."""
        check_process(self._process, "job")
        future = ReplyFuture()
        future.loop = self._loop

        def finish(task: asyncio.Task[bool]) -> None:
            self._tasks.discard(task)
            if error := client_closed() if task.cancelled() else task.exception():
                _log.warning("a reply was not sent: %s", error)
            future._complete(not error and task.result())

        def start() -> None:
            task = asyncio.ensure_future(send_reply(self._cluster, node_id, reply, WORKER_REPLY_SECONDS))
            self._tasks.add(task)
            task.add_done_callback(finish)

        if self._cluster.pool.closed:
            raise client_closed()
        self._loop.call_soon_threadsafe(start)
        return future

    async def flush(self, timeout: float | None) -> None:
        """Wait for the replies submitted so far."""
        await asyncio.sleep(0)  # lets them start
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout)
