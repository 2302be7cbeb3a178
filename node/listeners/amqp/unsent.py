"""Writes large deliveries in pieces, because what a socket's transport has taken cannot move to disk."""

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from quorumlog.node.api.amqp import NotLoaded
from quorumlog.node.listeners.amqp.client import FRAME_MAX, AmqpClientState
from quorumlog.node.listeners.amqp.codec import FRAME_END, FRAME_HEADER
from quorumlog.proto import client_pb2 as pb

STALLED_SECONDS: Final = 0.5
"""Output that is read sooner never goes to disk."""


class UnsentOutput:
    """A connection's output, from a large delivery until the link has taken it all. `send` gets each piece, and how
    much of it is deliveries.
    """

    def __init__(
        self, client: AmqpClientState, send: Callable[[bytes, int], None], on_sent: Callable[[], None]
    ) -> None:
        self._client = client
        self._send = send
        self._on_sent = on_sent
        self._size_bytes = 0
        self._closed = False
        client.has_unsent = True
        self._pieces: deque[int | bytes] = deque()
        """Deliveries are offsets in the log. Answers stay in the pool, which limits how many a client can cause."""
        self._log = client.session.spiller.output_log(self)
        self._log.wake = partial(client.defer, self.flush)
        client.link.call_later(STALLED_SECONDS, self._allow_spill)

    @property
    def size_bytes(self) -> int:
        """The memory of the log, which sets it."""
        return self._size_bytes

    @size_bytes.setter
    def size_bytes(self, size_bytes: int) -> None:
        added = size_bytes - self._size_bytes
        self._size_bytes = size_bytes
        self._client.memory.hold(added)
        self._client.session.add_unread(added)

    def write(self, data: bytes, *, has_deliveries: bool) -> None:
        """Send whole frames, after all earlier ones."""
        if has_deliveries:
            for piece in _split(data):
                if self._pieces or not self._client.link.writable:
                    self._pieces.append(self._log.end)
                    self._log.append(pb.Record(value=piece), 0)
                else:
                    self._send(piece, len(piece))
        else:
            self._pieces.append(data)
            self._client.memory.hold(len(data))
        self.flush()

    def flush(self) -> None:
        """Send as much as the link takes."""
        while self._pieces and self._client.link.writable:
            if isinstance(piece := self._pieces[0], bytes):
                self._client.memory.release(len(piece))
                self._send(piece, 0)
            else:
                try:
                    data = self._log.read(piece)[0].value
                except NotLoaded:
                    if self._log.problem:
                        self._client.link.warn(f"a delivery waits for the disk: {self._log.problem}")
                    return
                self._log.forget(piece)
                self._send(data, len(data))
            self._pieces.popleft()
        if not (self._pieces or self._closed):
            self.close()
            self._on_sent()

    def close(self) -> None:
        """Free the memory and files of the deliveries."""
        self._pieces.clear()
        self._log.clear()
        del self._log
        self._client.session.spiller.outputs.pop(-self._client.session.connection_id, None)
        self._closed = True
        self._client.has_unsent = False

    def _allow_spill(self) -> None:
        if self._pieces:
            self._client.session.spiller.outputs[-self._client.session.connection_id] = self._log


def _split(frames: bytes) -> Iterator[bytes]:
    start = 0
    end = 0
    while end < len(frames):
        end += FRAME_HEADER.size + FRAME_HEADER.unpack_from(frames, end)[2] + len(FRAME_END)
        if end - start >= FRAME_MAX or end == len(frames):
            yield frames[start:end]
            start = end
