"""A TCP connection between a simulated client and a node's real Kafka or AMQP listener."""

from collections.abc import Callable
from functools import partial
from typing import Final, Self

from quorumlog.chaos.sim.cluster.channel import Stream
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.node.api.client_api import Cancel
from quorumlog.node.broker.core.resources.request_memory import MemoryAccount
from quorumlog.node.util.tasks import Callback

LOSS_FACTOR: Final = 0.2
"""Scales `Faults.client_loss`. At the full rate few connections would outlive their handshake."""


class Disconnected(Exception):
    """The connection has ended or timed out. What was sent on it may still take effect."""


class NodeLink:
    """The node's end: the `Link` of a listener's connection. It never applies backpressure."""

    host = "127.0.0.1"
    principal: str | None = None
    writable = True
    throttled = False
    costly_work_waits = False

    def __init__(self, node: SimNode, listener: str, send: Callable[[bytes], None], end: Callable[[], None]) -> None:
        self.listener = listener
        self.account = MemoryAccount()
        self._clock = node.clock
        self._timers = node.timers
        self._send = send
        self._end = end
        self._closed = False
        self._handler = node.accept(listener, self)

    def on_request(self, data: bytes) -> None:
        if not self._closed:
            self._handler.on_data(data)

    def write(self, data: bytes, split: object = None) -> None:
        if not self._closed:
            self._send(data)

    def acknowledge(self) -> None:
        """Simulated clients never wait for TCP's ACK."""

    def set_reading(self, reading: bool) -> None:
        """Simulated clients send too little for this to matter."""

    def call_later(self, seconds: float, action: Callable[[], None]) -> Cancel:
        return self._timers.at(self._clock.now() + seconds, action).cancel

    def warn(self, message: str) -> None:
        """Under faults, warnings are expected."""

    def close(self, reason: str | None = None) -> None:
        if not self._closed:
            self._closed = True
            self._end()
            self.call_later(0, self._handler.on_closed)


class Socket:
    """The client's end. One coroutine at a time may read."""

    def __init__(self, node: SimNode, listener: str) -> None:
        self._world = node.world
        self._received = b""
        self._wake: Callable[[bool], None] = lambda _: None
        self._stream = Stream(
            node.world,
            node,
            lambda _, send, end: NodeLink(node, listener, send, end),
            self._on_data,
            partial(self._on_data, b""),
            LOSS_FACTOR,
        )
        if node.broker is None:
            self._stream.lose()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not GeneratorExit:  # the run is over, and is being garbage collected
            self.close()

    def _on_data(self, data: bytes) -> None:
        self._received += data
        self._wake(True)

    def write(self, data: bytes) -> None:
        """Send bytes, which sometimes arrive in two parts."""
        cut = self._world.rng.randrange(len(data)) if self._world.rng.random() < 0.1 else 0
        for part in filter(None, (data[:cut], data[cut:])):
            self._stream.write(part)

    async def poll(self, seconds: float, size: int = 1) -> bool:
        """Wait for `size` bytes. Returns False after `seconds` of silence. Raises Disconnected."""

        def wait(wake: Callable[[bool], None]) -> None:
            self._wake = wake
            self._world.after(seconds, partial(wake, False))

        while len(self._received) < size:
            if not self._stream.open:
                raise Disconnected
            if not await Callback(wait):
                return False
        return True

    async def read(self, size: int, seconds: float) -> bytes:
        """Read exactly `size` bytes. Raises Disconnected, also after `seconds` of silence."""
        if not await self.poll(seconds, size):
            raise Disconnected
        data = self._received[:size]
        self._received = self._received[size:]
        return data

    def close(self) -> None:
        """Drop the connection, with whatever is in transit."""
        self._stream.break_off()
