"""The connection behind a blocking client: replaced after a fork, closed when dropped and at exit."""

import asyncio
import contextlib
import logging
import sys
import weakref
from collections.abc import Coroutine
from typing import Any, NoReturn, override

from quorumlog.aio.client import Client as AsyncClient
from quorumlog.errors import Closed, QuorumlogError, client_closed
from quorumlog.sync.portal import Portal
from quorumlog.util.durations import Timeout
from quorumlog.util.exit_hooks import after_exit_hooks, on_exit
from quorumlog.util.process import PROCESS

_log = logging.getLogger("quorumlog")


class _Backend:
    """An asyncio client and its thread, in one process."""

    def __init__(self, client: AsyncClient, session: Session) -> None:
        self.client = client
        self.portal = Portal()
        self.process = PROCESS.generation
        self._releasing: asyncio.Task[None] | None = None
        self._on_session_dropped = weakref.finalize(session, self.release)
        self._on_session_dropped.atexit = False
        _OPEN.add(self)

    def close(self, timeout: Timeout) -> None:
        try:
            with contextlib.suppress(Closed):  # by another thread
                self.portal.call(self.client.close(timeout=timeout), timeout)
        finally:
            _OPEN.discard(self)
            self._on_session_dropped.detach()  # the traceback of the client's last error may lead to the session
            self.portal.close()

    def release(self) -> None:
        """Close in the background: a finalizer must not wait."""

        def start() -> None:
            self._releasing = asyncio.ensure_future(self._release())

        if self in _OPEN and self.process == PROCESS.generation:
            self.portal.hand_over(start)

    async def _release(self) -> None:
        for producer in self.client._lifetime.producers():
            await producer._drain()
        if self.client._lifetime.closing:  # the program is ending
            return
        try:
            self.client._lifetime.failed.clear()  # already logged
            await self.client.close()
        except QuorumlogError as error:
            _log.error("a client was dropped without close(): %s", error)
        self.portal.stop(then=lambda: _OPEN.discard(self))

    async def _close_at_exit(self, seconds: float) -> None:
        if self._releasing is not None and self.client._lifetime.closing:
            await asyncio.wait([self._releasing], timeout=seconds)
        else:
            self.client._lifetime.failed.clear()
            await self.client.close(timeout=seconds)

    def close_at_exit(self) -> None:
        seconds = sys.modules["quorumlog.sync"].EXIT_SECONDS  # programs assign it there
        self.client._interrupt_jobs(getattr(sys, "last_value", SystemExit()))
        try:
            with contextlib.suppress(Closed):
                self.portal.call(self._close_at_exit(seconds), seconds)
        except QuorumlogError as error:
            self.client._lifetime.closing = True
            _log.error("the program ended without closing its client: %s", error)
        with contextlib.suppress(QuorumlogError):
            self.portal.check_thread()
            self.portal.close()
        _OPEN.discard(self)


class Session:
    """Shared by a blocking client and everything created from it. The connection closes when nothing refers to it."""

    def __init__(self, client: AsyncClient, timeout: Timeout, lazy: bool = False) -> None:
        self._closed = False
        self._backends: dict[int, _Backend] = {}
        self._latest = backend = self._add_backend(client)
        if lazy:
            return
        try:
            backend.portal.call(client.connect(timeout=timeout), timeout)
        except BaseException:
            backend.close(0)
            raise

    @property
    def client(self) -> AsyncClient:
        """The asyncio client of this process."""
        return self._backend().client

    @property
    def portal(self) -> Portal:
        """The portal of this process."""
        return self._backend().portal

    def call[T](self, work: Coroutine[Any, Any, T], timeout: Timeout = None) -> T:
        """Run a coroutine of `client`; see `Portal.call`."""
        return self._backend().portal.call(work, timeout)

    def close(self, timeout: Timeout) -> None:
        """Close the connection of this process."""
        backend = self._backends.get(PROCESS.generation)
        if backend is None or self._closed:
            self._closed = True
            return
        backend.portal.check_thread()
        backend.client._interrupt_jobs(sys.exception())  # the client's thread cannot see the exception
        try:
            backend.close(timeout)
        finally:
            self._closed = True

    @override
    def __reduce__(self) -> NoReturn:
        raise TypeError("a quorumlog client, producer or consumer cannot be pickled: connect in each process")

    def _backend(self) -> _Backend:
        backend = self._backends.get(PROCESS.generation)
        if backend is None:
            if self._closed:
                raise client_closed()
            backend = self._latest = self._add_backend(self._latest.client._copy_for_child())
        return backend

    def _add_backend(self, client: AsyncClient) -> _Backend:
        new = _Backend(client, self)
        new.portal.call(client._start())
        # No lock, which a fork or a signal handler could find held: of two threads, the first wins.
        backend = self._backends.setdefault(new.process, new)
        if backend is not new:
            new.release()
        return backend


def portal_of(owner: Session | Portal) -> Portal:
    """Return the portal for this process."""
    return owner.portal if isinstance(owner, Session) else owner


_OPEN: set[_Backend] = set()


@on_exit
def leave_all() -> None:
    """Close the clients that this process has left open."""
    _leave(last=False)


@after_exit_hooks
def _leave_the_rest() -> None:
    _leave(last=True)


def _leave(*, last: bool) -> None:
    for backend in list(_OPEN):
        if backend.process == PROCESS.generation and backend.client._lifetime.ends_last is last:
            backend.close_at_exit()
