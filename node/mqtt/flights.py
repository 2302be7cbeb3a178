"""The messages that a client has been sent, and has not finished acknowledging."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from quorumlog.node.mqtt.messages import Message
from quorumlog.proto import mqtt_pb2 as mq

WINDOW_MAX: Final = 100
DONE_MAX: Final = 1000
"""A client that leaves one message unacknowledged gets only so many later ones, because each must be remembered."""
PACKET_IDS: Final = 65_535
NOT_IN_LOG: Final = -1
"""The offset of a retained or shared message, which no session's cursor waits for."""


@dataclass(slots=True, eq=False)
class Delivery:
    """A message on its way to one client."""

    message: Message
    offset: int
    qos: int
    retain: bool
    subscription_ids: tuple[int, ...]
    may_repeat: bool = False
    on_done: Callable[[], None] | None = None


class Flights:
    """A packet id follows from the offset, so a resend has the same one on any node."""

    __slots__ = ("_done", "_last_id", "_open", "_sending", "_window", "releasing", "unsent")

    def __init__(self, window: int, stored: mq.Progress) -> None:
        self._window = min(window, WINDOW_MAX)
        self._open: dict[int, tuple[int, Callable[[], None] | None]] = {}
        """Until PUBACK or PUBREC, by packet id: the offset and `on_done`."""
        self._sending = dict(sorted(stored.sending.items()))
        self.releasing = dict.fromkeys(stored.releasing)
        self.unsent = dict(self._sending)
        """Those of `_sending` that an earlier connection has begun. The client may have them."""
        self._done = set(stored.done)
        self._last_id = 0

    @property
    def room(self) -> int:
        """How many more messages may be sent."""
        if self._open and len(self._done) >= DONE_MAX:
            return 0
        return max(0, self._window - len(self._open) - len(self.releasing))

    def is_done(self, offset: int) -> bool:
        return offset in self._done

    def was_begun(self, offset: int) -> bool:
        """Whether an earlier connection has sent it with QoS 2. Then it must be sent again, even if it has expired."""
        return offset != NOT_IN_LOG and self.unsent.get(offset % PACKET_IDS + 1) == offset

    def free_id(self, offset: int) -> int:
        """The packet id for a delivery; 0 if that must wait for an acknowledgement."""
        if not self.room:
            return 0
        if offset != NOT_IN_LOG:
            packet_id = offset % PACKET_IDS + 1
            # The client may hold the id from an earlier connection, and would drop this message as a repeat.
            return 0 if self._is_taken(packet_id) or self.unsent.get(packet_id, offset) < offset else packet_id
        while True:
            self._last_id = self._last_id % PACKET_IDS + 1
            if not self.knows(self._last_id):
                return self._last_id

    def knows(self, packet_id: int) -> bool:
        """Whether an exchange with this id is under way, also one that an earlier connection has begun."""
        return self._is_taken(packet_id) or packet_id in self._sending

    def _is_taken(self, packet_id: int) -> bool:
        return packet_id in self._open or packet_id in self.releasing

    def begin(self, packet_id: int, delivery: Delivery) -> None:
        self._open[packet_id] = delivery.offset, delivery.on_done
        if delivery.qos == 2:
            self._sending[packet_id] = delivery.offset
            self.unsent.pop(packet_id, None)

    def on_ack(self, packet_id: int, qos: int, *, failed: bool) -> bool:
        """Handle PUBACK or PUBREC. False if no such message awaits it."""
        if packet_id not in self._open or (packet_id in self._sending) != (qos == 2):
            return False
        first_id = next(iter(self._open))
        offset, on_done = self._open.pop(packet_id)
        if offset != NOT_IN_LOG:
            self._done.add(offset)
        if packet_id == first_id and len(self._done) >= DONE_MAX // 2:
            self._forget_below(min((one for one, _ in self._open.values() if one != NOT_IN_LOG), default=offset + 1))
        if self._sending.pop(packet_id, None) is not None and not failed:
            self.releasing[packet_id] = None
        if on_done is not None:
            on_done()
        return True

    def give_up_below(self, offset: int) -> list[int]:
        """End the `unsent` exchanges whose messages are gone, and return their ids for PUBREL.

        Otherwise the client would drop the next message with such an id as a repeat.
        """
        packet_ids = [packet_id for packet_id, its in self.unsent.items() if its < offset]
        for packet_id in packet_ids:
            del self.unsent[packet_id]
            self._sending.pop(packet_id, None)
            self.releasing[packet_id] = None
        return packet_ids

    def progress(self, next_offset: int) -> mq.Progress:
        """`next_offset` is the first that may still have to be sent."""
        cursor = min([next_offset, *(offset for offset, _ in self._open.values() if offset != NOT_IN_LOG)])
        self._forget_below(cursor)
        return mq.Progress(cursor=cursor, done=sorted(self._done), sending=self._sending, releasing=self.releasing)

    def _forget_below(self, offset: int) -> None:
        self._done = {one for one in self._done if one >= offset}
