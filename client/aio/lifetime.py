"""Cleanup for programs that do not call `close()`: buffered records are delivered, or their loss is logged."""

import asyncio
import contextlib
import ctypes
import logging
import sys
import weakref
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from functools import partial
from typing import Any, Protocol

from quorumlog.aio.background import end_restarted
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.log_relay import guard_logging
from quorumlog.aio.producer import Producer
from quorumlog.aio.rpc.channels import Pool
from quorumlog.core.sends import log_failed_send, only_failure_lines
from quorumlog.errors import DeliveryFailed, FailedBatch, QuorumlogError
from quorumlog.util.exit_hooks import on_exit, watch_worker_exit
from quorumlog.util.lazy_imports import finish_imports
from quorumlog.util.pool_termination import unwatch_pool_termination, watch_pool_termination
from quorumlog.util.process import PROCESS
from quorumlog.util.threads import running_loop

EXIT_SECONDS = 5.0
"""How long the end of a program or event loop waits for each client that is still open."""
_FAILED_BATCHES_MAX = 100
_GRPC_SETTLE_SECONDS = 0.02

_log = logging.getLogger("quorumlog")


class Reader(Protocol):
    """A consumer, worker, table or other part that is closed before the producers."""

    async def close(self, *, timeout: float | None) -> None: ...


class Lifetime:
    """Tracks the parts and connections of one client, without keeping the client or its parts alive."""

    def __init__(self, cluster: Cluster) -> None:
        self.failed: deque[FailedBatch] = deque(maxlen=_FAILED_BATCHES_MAX)
        """The latest failures of dropped producers. They are logged, and `Client.close` raises them too."""
        self.closing = False
        """Whether the client is closing, and reports the failures itself."""
        self.ends_last = False
        """Whether the client stays open through the program's `atexit` functions, as that of a `LogHandler` does."""
        self._pool: Pool = cluster.pool
        self._process = PROCESS.generation
        self._producers: weakref.WeakValueDictionary[int, Producer[Any, Any]] = weakref.WeakValueDictionary()
        self._dropped: dict[int, Producer[Any, Any]] = {}
        self._readers: weakref.WeakValueDictionary[int, Reader] = weakref.WeakValueDictionary()
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._on_cluster_dropped = weakref.finalize(cluster, self._spawn, self.close)
        self._on_cluster_dropped.atexit = False
        finish_imports()

    async def start(self) -> None:
        """Attach to the running loop."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            _OPEN.add(self)
            guard_logging()
            watch_worker_exit()
            if self._loop not in _SHUTDOWN_HOOKS:
                hook = _SHUTDOWN_HOOKS[self._loop] = _until_shutdown(self._loop)
                await anext(hook)

    async def close(self) -> None:
        """Close the connections."""
        await self._pool.close()
        _OPEN.discard(self)
        # The finalizer keeps the pool, whose last error leads to the cluster through its traceback. So it might never
        # run, and gRPC keeps a socket open for as long as the failed call exists.
        self._on_cluster_dropped.detach()

    def add_reader(self, reader: Reader) -> None:
        """Close it if the event loop ends first. Thread-safe."""
        finish_imports()  # its telemetry may be new
        self._readers[id(reader)] = reader

    # -- producers

    def add(self, producer: Producer[Any, Any]) -> None:
        """Track a new producer. Thread-safe."""
        finish_imports()  # its telemetry may be new
        self._producers[id(producer)] = producer
        producer._on_dropped = self._on_dropped
        watch_pool_termination()

    def remove(self, producer: Producer[Any, Any]) -> None:
        """Stop tracking a producer that is closed."""
        self._producers.pop(id(producer), None)
        self._dropped.pop(id(producer), None)

    def producers(self) -> list[Producer[Any, Any]]:
        """Return all tracked producers, dropped ones included."""
        held = (reference() for reference in self._producers.valuerefs())
        return list(dict.fromkeys([*self._dropped.values(), *(one for one in held if one is not None)]))

    def _on_dropped(self, producer: Producer[Any, Any]) -> None:
        self._dropped[id(producer)] = producer
        self._spawn(partial(self._release, producer))

    async def _release(self, producer: Producer[Any, Any]) -> None:
        await producer._drain()
        if self.closing:
            return
        if failed := producer._take_failed():
            self.failed += failed
            if not only_failure_lines(error := DeliveryFailed(failed)):
                log_failed_send("a producer was dropped without close(): %s", error)
        await producer.close()
        self.remove(producer)

    def _spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a task from a finalizer, which can run in any thread."""

        def start() -> None:
            if self in _OPEN and not self.closing:
                task = asyncio.ensure_future(work())
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

        if self in _OPEN and self._loop is not None and self._process == PROCESS.generation:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(start)

    # -- the end of the loop or the program

    async def _finish_with_loop(self) -> None:
        """Commit, ack and leave as `Client.close` does, unless the program has called that and given up on it."""
        readers = [] if self.closing else [reference() for reference in self._readers.valuerefs()]
        self.closing = True
        await asyncio.gather(*(_close_with_loop(reader) for reader in readers if reader is not None))
        await self._finish()

    async def _finish(self) -> None:
        self.closing = True
        deadline = Deadline(EXIT_SECONDS)
        for producer in self.producers():
            try:
                await producer.close(timeout=deadline.left())
            except DeliveryFailed as error:
                _log.error("the event loop ended without closing its client: %s", error)
        await self.close()

    def finish_at_exit(self) -> None:
        """Handle a loop that was never shut down, as after `run_until_complete`."""
        loop = self._loop
        if loop is None or self.ends_last or self._process != PROCESS.generation:
            return
        # Running the loop also resumes the program's own tasks, so it is done only for the sake of records.
        waiting = any(one._core is not None and one._core.unsettled for one in self.producers())
        if waiting and not loop.is_closed() and running_loop() is None:
            if not loop.is_running():
                loop.run_until_complete(self._finish())
            elif not self.closing:
                with contextlib.suppress(TimeoutError):
                    asyncio.run_coroutine_threadsafe(self._finish(), loop).result(EXIT_SECONDS + 1)
        for producer in self.producers():
            if count := producer._undelivered():
                _log.error("the program ended without closing its client: %d record(s) may be lost", count)


async def _close_with_loop(reader: Reader) -> None:
    try:
        await reader.close(timeout=EXIT_SECONDS)
    except QuorumlogError as error:
        _log.error("the event loop ended without closing its client: %s", error)


# A forked child keeps its parent's entries: collecting their gRPC objects there could hang.
_OPEN: set[Lifetime] = set()
_SHUTDOWN_HOOKS: dict[asyncio.AbstractEventLoop, AsyncGenerator[None]] = {}


async def _until_shutdown(loop: asyncio.AbstractEventLoop) -> AsyncGenerator[None]:
    """`asyncio.run` closes asynchronous generators last, after the program's own tasks have cleaned up."""
    process = PROCESS.generation
    try:
        yield
    finally:
        if loop.is_running() and process == PROCESS.generation:
            del _SHUTDOWN_HOOKS[loop]
            # Otherwise the loop warns of each generator that starts from now on. It restores the hooks itself.
            sys.set_asyncgen_hooks(firstiter=None)
            ending = [lifetime for lifetime in list(_OPEN) if lifetime._loop is loop]
            await asyncio.gather(*(lifetime._finish_with_loop() for lifetime in ending))
            await end_restarted()
            for lifetime in ending:
                lifetime._pool.ended_with_loop = True
            if all(lifetime._process != process for lifetime in list(_OPEN)):
                unwatch_pool_termination()
            # grpcio completes cancelled calls a moment later, and has no way to wait for that. If their loop is
            # closed by then, it leaks their sockets and logs "Event loop is closed" in another client's loop.
            await asyncio.sleep(_GRPC_SETTLE_SECONDS)


@on_exit
def _finish_all() -> None:
    for lifetime in list(_OPEN):
        lifetime.finish_at_exit()
        if lifetime._process != PROCESS.generation:
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(lifetime))  # nor may the interpreter's teardown collect them
