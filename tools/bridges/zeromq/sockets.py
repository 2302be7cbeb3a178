"""The bridge's socket."""

import asyncio
import logging
import math
import re
from collections.abc import AsyncIterator, Callable

import zmq
import zmq.asyncio

from quorumlog.errors import Fatal
from quorumlog.tools.bridges.zeromq.frames import Frames
from quorumlog.util.clock import monotonic

TYPES = {"pull": zmq.PULL, "sub": zmq.SUB, "pub": zmq.PUB, "router": zmq.ROUTER, "jobs": zmq.ROUTER}
FRAME_BYTES_MAX = 32 << 20
SEND_QUEUE_MESSAGES = 10_000
# After a stop, a busy socket is read until both limits are reached. TCP buffers hold many small messages.
DRAIN_MESSAGES = 10_000
DRAIN_SECONDS = 5.0
POLL_MS = 100
LINGER_MS = 1000


class BridgeSocket:
    """One socket, of the type that `mode` needs. `on_ready` gets its endpoints once it is open."""

    def __init__(self, mode: str, bind: list[str], connect: list[str], on_ready: Callable[[list[str]], None]) -> None:
        self.stopping = False
        self._on_ready = on_ready
        self._bind = bind
        self._connect = connect
        self._context = zmq.asyncio.Context()
        self._socket = self._context.socket(TYPES[mode])
        self._socket.sndhwm = SEND_QUEUE_MESSAGES
        self._socket.tcp_keepalive = 1
        if bind:  # a connecting socket would never reconnect after a frame above the limit
            self._socket.maxmsgsize = FRAME_BYTES_MAX
        if TYPES[mode] == zmq.ROUTER:
            self._socket.router_mandatory = self._socket.router_handover = 1

    def subscribe(self, prefix: str) -> None:
        """Let a SUB socket receive the messages that begin with `prefix`."""
        self._socket.subscribe(prefix)

    def open(self) -> None:
        """Bind or connect. Raises Fatal."""
        self._on_ready([self._attach(endpoint) for endpoint in self._bind or self._connect])

    def _attach(self, endpoint: str) -> str:
        failed = f"cannot {'bind' if self._bind else 'connect'} to {endpoint!r}"
        hint = "write tcp://127.0.0.1:5555 or ipc://PATH; --bind needs a free port and an IP address of this machine"
        port = re.fullmatch(r"tcp://.+:([0-9]{1,5}|\*)", endpoint)
        # libzmq would read port 70000 as 4464, and 55x as 55.
        if not endpoint.startswith("ipc://") and not (port and (port[1] == "*" or int(port[1]) < 1 << 16)):
            raise Fatal(f"{failed}: it is not a valid endpoint", hint=hint)
        self._socket.ipv6 = "[" in endpoint
        try:
            if self._bind:  # libzmq resolves no host names here
                self._socket.bind(endpoint.replace("tcp://localhost:", "tcp://127.0.0.1:"))
            else:
                self._socket.connect(endpoint)
        except zmq.ZMQError as error:
            raise Fatal(f"{failed}: {zmq.strerror(error.errno or 0)}", hint=hint) from None
        return self._socket.get_string(zmq.LAST_ENDPOINT)

    async def messages(self) -> AsyncIterator[Frames]:
        """Yield messages until `stopping`, and then those that have already arrived."""
        received = drained = 0
        deadline, patience = math.inf, POLL_MS / 1000
        while drained < DRAIN_MESSAGES or monotonic() < deadline:
            try:
                frames = await self._socket.recv_multipart(zmq.DONTWAIT)
            except zmq.Again:
                # libzmq's thread may still be moving messages out of the kernel's buffers.
                if patience <= 0:
                    return
                began, stopping = monotonic(), self.stopping
                await self._socket.poll(POLL_MS)
                if stopping:
                    patience -= monotonic() - began
                continue
            yield frames
            if self.stopping and not drained:
                deadline = monotonic() + DRAIN_SECONDS
            received, drained = received + 1, drained + self.stopping
            if received % 100 == 0:  # a busy socket never suspends this task
                await asyncio.sleep(0)
        logging.getLogger("quorumlog").warning("stopped reading while messages still arrive: stop the senders first")

    async def send(self, frames: Frames) -> bool:
        """Send without waiting. False if a ROUTER's peer is gone or does not read."""
        try:
            await self._socket.send_multipart(frames, zmq.DONTWAIT)
        except zmq.ZMQError as error:
            if error.errno not in (zmq.EAGAIN, zmq.EHOSTUNREACH):
                raise
            return False
        return True

    def close(self) -> None:
        """Give queued replies a moment to leave."""
        self._context.destroy(LINGER_MS)
