"""Network faults for blocking code. The proxy runs on an event loop in a thread of its own."""

import asyncio
import random
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager

from quorumlog.errors import InvalidRequest
from quorumlog.testing.network import proxied
from quorumlog.testing.proxy import CLIENTS, Way


class FaultyNetwork:
    """A TCP proxy in front of all ports of a local cluster, which runs until `close`. Faults may overlap.

    Args:
        nodes: the node ids, from 1 on.
        running: returns the id of each running node, by the id of its process.
    """

    def __init__(self, nodes: Sequence[int], running: Callable[[], Mapping[int, int]]) -> None:
        if not sys.platform.startswith("linux"):
            raise InvalidRequest("network_faults needs Linux", hint="the proxy tells nodes apart through /proc")
        self._nodes = nodes
        self.isolated: list[int] = []
        """The nodes that are isolated now, once for each `isolate` block."""
        self._stack = AsyncExitStack()
        self._loop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="quorumlog-proxy", daemon=True)
        self._thread.start()
        try:
            # `places` has each node's addresses: those it listens on, and those that lead through the proxy.
            opening = self._stack.enter_async_context(proxied(len(nodes), running, random.Random(0)))
            self._proxy, self.places = asyncio.run_coroutine_threadsafe(opening, self._loop).result()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._stack.aclose(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    @contextmanager
    def isolate(self, node: int) -> Iterator[None]:
        """Hold all traffic between a node and its peers."""
        pairs = [pair for other in self._nodes if other != node for pair in ((node, other), (other, node))]
        self.isolated.append(node)
        try:
            with self._changed(pairs, Way.hold, Way.release):
                yield
        finally:
            self.isolated.remove(node)

    @contextmanager
    def lose_replies(self) -> Iterator[None]:
        """Hold what nodes send to clients, and drop it at the end."""

        def drop(way: Way) -> None:
            self._proxy.drop_replies()
            way.release()

        with self._changed([(node, CLIENTS) for node in self._nodes], Way.hold, drop):
            yield

    @contextmanager
    def delay(self, seconds: float) -> Iterator[None]:
        """Delay traffic between clients and nodes, in each direction."""

        def slow_down(way: Way) -> None:
            way.delay_seconds += seconds

        def speed_up(way: Way) -> None:
            way.delay_seconds = round(way.delay_seconds - seconds, 9)  # rounded, so that it returns to exactly 0
            way.hurry()  # ends the delay of the data that waits already

        pairs = [pair for node in self._nodes for pair in ((node, CLIENTS), (CLIENTS, node))]
        with self._changed(pairs, slow_down, speed_up):
            yield

    def reset_connections(self) -> None:
        """Reset the connections of all clients."""
        self._on_loop(lambda: self._proxy.reset((node, CLIENTS) for node in self._nodes))

    @contextmanager
    def _changed(
        self, pairs: Sequence[tuple[int, int]], begin: Callable[[Way], None], end: Callable[[Way], None]
    ) -> Iterator[None]:
        """Apply `begin` to the `Way` of each pair (from, to) before the block, and `end` after it.

        A `Way` is the proxy's state of one direction of a link. In a pair, CLIENTS stands for the clients' end.
        """

        def change_all(change: Callable[[Way], None]) -> None:
            for pair in pairs:
                change(self._proxy.way(*pair))

        self._on_loop(lambda: change_all(begin))
        try:
            yield
        finally:
            if not self._loop.is_closed():  # the block may outlast the cluster
                self._on_loop(lambda: change_all(end))

    def _on_loop(self, change: Callable[[], object]) -> None:
        """Wait for the change, so that it is in force before the test's next line."""

        async def run() -> None:
            change()

        asyncio.run_coroutine_threadsafe(run(), self._loop).result()
