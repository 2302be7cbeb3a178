"""The node's event loop: uvloop, with a workaround that keeps grpcio from stalling while the node is busy.

The poller thread of grpc.aio writes one byte to a socket for each event. Its reader handles all queued events, but
takes only one byte. So the socket fills up, and the thread blocks until about 200 more iterations have passed.
"""

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, override

import uvloop

WAKEUPS_MAX: Final = 4096
"""Discarded per iteration."""


class EventLoop(uvloop.Loop):
    """Discards the surplus wakeups of grpc.aio."""

    @override
    def add_reader(self, fd: Any, callback: Callable[..., Any], *args: Any) -> None:  # type: ignore[override]
        """See asyncio."""
        owner = getattr(getattr(callback, "func", callback), "__self__", None)
        if isinstance(fd, socket.socket) and type(owner).__name__ == "PollerCompletionQueue":
            super().add_reader(fd, _on_grpc_events, fd, callback, *args)
        else:
            super().add_reader(fd, callback, *args)


def _on_grpc_events(wakeups: socket.socket, handle: Callable[..., object], *args: object) -> None:
    with suppress(BlockingIOError):
        if (surplus := len(wakeups.recv(WAKEUPS_MAX, socket.MSG_PEEK)) - 1) > 0:  # `handle` expects the last one
            wakeups.recv(surplus)
    handle(*args)
