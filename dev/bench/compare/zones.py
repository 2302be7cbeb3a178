"""The distance between zones: a proxy that delays what the nodes send each other."""

import asyncio
import contextlib
import random
import selectors
import socket
import statistics
import threading
from collections.abc import Iterator
from time import monotonic
from typing import NamedTuple, cast

from dev.bench.compare.job import HOST
from quorumlog.testing.proxy import Proxy

ROUND_TRIP_MS = 2.0
BEHIND = "127.0.0.2"
"""Where the nodes listen for each other. The proxy has the same ports on `HOST`: Erlang cannot advertise others."""
PINGS = 100
ADJUSTMENTS = 3
_END = 1
"""All links are alike, so the proxy need not tell their ends apart."""


class Links(NamedTuple):
    ports: list[int]
    """What is sent to one of these on `HOST` arrives late at the same port on `BEHIND`, and so do the answers."""
    round_trip_ms: float
    """As measured before the nodes start."""


async def _forward(proxy: Proxy) -> int:
    target: list[str | int] = [BEHIND]
    port = await proxy.listen(_END, cast("tuple[str, int]", target))
    target.append(port)  # the proxy chooses it, and reads its target only when someone connects
    return port


def _round_trip_ms(near: socket.socket, far: socket.socket) -> float:
    times = []
    for _ in range(PINGS):
        begin = monotonic()
        for sender, receiver in (near, far), (far, near):
            sender.send(b".")
            receiver.recv(1)
        times.append(1000 * (monotonic() - begin))
    return statistics.median(times)


def _adjust(proxy: Proxy, port: int) -> float:
    """Set the delay so that it includes the proxy's own time, and return the round trip that results."""
    way = proxy.way(_END, _END)
    way.delay_seconds = ROUND_TRIP_MS / 2000
    with (
        socket.create_server((BEHIND, port)) as server,
        socket.create_connection((HOST, port)) as near,
        server.accept()[0] as far,
    ):
        for _ in range(ADJUSTMENTS):
            way.delay_seconds = max(0, way.delay_seconds + (ROUND_TRIP_MS - _round_trip_ms(near, far)) / 2000)
        return _round_trip_ms(near, far)


@contextlib.contextmanager
def delayed(count: int) -> Iterator[Links]:
    """Run the proxy with that many ports, in a thread."""
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())  # epoll rounds a timer up to whole milliseconds
    proxy = Proxy(lambda *_: _END, random.Random(0))
    probe, *ports = (loop.run_until_complete(_forward(proxy)) for _ in range(count + 1))
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        yield Links(ports, _adjust(proxy, probe))
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(proxy.__aexit__())
        loop.close()
