"""The messages that a client has been sent, and has not finished acknowledging."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorumlog.node.mqtt.messages import MqttMessage
from quorumlog.node.util.range_set import RangeSet
from quorumlog.proto import mqtt_pb2 as mq

WINDOW_MAX: Final = 16_384
"""The most unacknowledged messages of one client, whatever it asks for. It leaves three packet ids in four free."""
NARROW_WINDOW: Final = 100
"""The most while the node is short of memory."""
FLIGHT_BYTES: Final = 300
"""About the memory of one unacknowledged message. Its payload is not kept."""
RETAINED_TOPICS_BYTES_MAX: Final = 64 << 10
"""A session stores the topics of unacknowledged retained messages. At this size, the next one waits."""
LISTED_MAX: Final = 1000
"""Below feature level 13, a session lists only so many acknowledged offsets behind an unacknowledged one."""
PACKET_IDS: Final = 65_535
NOT_IN_LOG: Final = -1
"""The offset of a retained or shared message, which no session's cursor waits for."""


@dataclass(slots=True, eq=False)
class MqttDelivery:
    """A message on its way to one client."""

    message: MqttMessage
    offset: int
    """Its place in the log, or NOT_IN_LOG."""
    qos: int
    retain: bool
    subscription_ids: tuple[int, ...]
    may_repeat: bool = False
    """Whether an earlier connection may have sent it. It sets the DUP flag."""
    on_done: Callable[[], None] | None = None
    """Settles a message of a shared subscription in its queue."""
    retained: mq.SentRetained | None = None
    """What a persistent session stores of a retained message, so that it can be sent again."""


class Flight(NamedTuple):
    """A message that awaits PUBACK or PUBREC. The fields are those of its `MqttDelivery`."""

    offset: int
    qos: int
    on_done: Callable[[], None] | None = None
    retained: mq.SentRetained | None = None


def usual_id(offset: int) -> int:
    """The packet id of a message in the log, unless another message has it. So a resend has the same on any node."""
    return offset % PACKET_IDS + 1


class Flights:
    """Chooses packet ids, and knows which messages the client has finished with.

    Invariants:
    - A packet id is in at most one of `_open`, `inherited` and `releasing`.
    - Messages of the log are begun in the order of their offsets. So the client has finished with every offset below
      the next one to send, except those in `_open`.
    """

    __slots__ = (
        *("_done_before", "_inherited_ids", "_last_id", "_listed", "_open", "_topics_bytes", "_window"),
        *("inherited", "is_narrowed", "releasing"),
    )

    def __init__(self, window: int, stored: mq.Progress, *, is_level_12: bool = False) -> None:
        """With `is_level_12`, `progress` uses only the fields that release 0.6 knows."""
        self._window = min(window, WINDOW_MAX)
        """How many messages may be in `_open` and `releasing` together."""
        self.is_narrowed = False
        """Set while the node is short of memory: NARROW_WINDOW then applies too."""
        self._open: dict[int, Flight] = {}
        """By packet id: what this connection has sent, oldest first."""
        self._topics_bytes = 0
        """The size of the retained messages' topics in `_open`."""
        self.inherited = _flights_in(stored)
        """By packet id: what an earlier connection has sent, and this one not yet. The client may have these."""
        self._inherited_ids = {one.offset: its for its, one in self.inherited.items() if one.offset != NOT_IN_LOG}
        """The packet ids in `inherited`, by offset."""
        self.releasing = dict.fromkeys(stored.releasing)
        """The packet ids of messages with QoS 2, between PUBREC and PUBCOMP."""
        self._done_before = RangeSet.of(stored.done)
        """The offsets above the stored cursor that earlier connections have finished with."""
        self._done_before.update(zip(stored.done_bounds[::2], stored.done_bounds[1::2], strict=True))
        self._listed = set(stored.done) if is_level_12 else None
        """Only at level 12: the acknowledged offsets for `Progress.done`."""
        self._last_id = 0
        """Where the search for a free packet id goes on, for messages that are not in the log."""

    @property
    def room(self) -> int:
        """How many more messages may be sent."""
        window = min(self._window, NARROW_WINDOW) if self.is_narrowed else self._window
        return max(0, window - len(self._open) - len(self.releasing))

    @property
    def size_bytes(self) -> int:
        """The memory of what is unacknowledged."""
        return FLIGHT_BYTES * (len(self._open) + len(self.releasing)) + self._topics_bytes

    @property
    def is_overfull(self) -> bool:
        """Whether a session at level 12 must remember more messages with QoS 2 than it can."""
        return self._listed is not None and len(self._listed) > LISTED_MAX + self._window

    def is_done(self, offset: int) -> bool:
        """Whether an earlier connection has finished with the message."""
        return offset in self._done_before

    def skip_done(self, offset: int) -> int:
        """The first offset from this one on that is not `is_done`."""
        return self._done_before.next_missing(offset)

    def next_done(self, offset: int, stop: int) -> int:
        """The first offset from this one on that `is_done`; at most `stop`."""
        return next((start for start, _ in self._done_before.within(offset, stop)), stop)

    def was_begun(self, offset: int) -> bool:
        """Whether an earlier connection has sent it with QoS 2. Then it must be sent again, even if it has expired."""
        return offset in self._inherited_ids and self.inherited[self._inherited_ids[offset]].qos == 2

    def free_id(self, delivery: MqttDelivery) -> int:
        """The packet id for a delivery; 0 if that must wait for an acknowledgement."""
        if not self.room:
            return 0
        if delivery.retained is not None and delivery.retained.packet_id:
            return delivery.retained.packet_id
        if delivery.retained is not None and self._topics_bytes >= RETAINED_TOPICS_BYTES_MAX:
            return 0
        if delivery.offset == NOT_IN_LOG:
            self._last_id = self._free_id_after(self._last_id)
            return self._last_id
        if delivery.offset in self._inherited_ids:
            return self._inherited_ids[delivery.offset]
        packet_id = usual_id(delivery.offset)
        if not self.knows(packet_id):
            return packet_id
        if delivery.qos == 2 and self._listed is not None:  # release 0.6 would resend it under its usual id
            return 0
        return self._free_id_after(packet_id + PACKET_IDS // 2)  # far away, or it would displace the next message too

    def _free_id_after(self, packet_id: int) -> int:
        while True:
            packet_id = packet_id % PACKET_IDS + 1
            if not self.knows(packet_id):
                return packet_id

    def knows(self, packet_id: int) -> bool:
        """Whether an exchange with this id is under way, also one that an earlier connection has begun."""
        return packet_id in self._open or packet_id in self.releasing or packet_id in self.inherited

    def begin(self, packet_id: int, delivery: MqttDelivery) -> None:
        """Note that a message is sent, with the id from `free_id`."""
        if packet_id in self.inherited:
            self._take_inherited(packet_id)
        if delivery.retained is not None:
            delivery.retained.packet_id = packet_id
            self._topics_bytes += len(delivery.retained.topic)
        self._open[packet_id] = Flight(delivery.offset, delivery.qos, delivery.on_done, delivery.retained)

    def _take_inherited(self, packet_id: int) -> Flight:
        flight = self.inherited.pop(packet_id)
        self._inherited_ids.pop(flight.offset, None)
        return flight

    def awaited_qos(self, packet_id: int) -> int:
        """The QoS of the message with this id that this connection has sent; 0 unless it awaits PUBACK or PUBREC."""
        return self._open[packet_id].qos if packet_id in self._open else 0

    def on_ack(self, packet_id: int, *, failed: bool) -> bool:
        """Handle PUBACK or PUBREC. False if no such message awaits it."""
        flight = self._open.get(packet_id)
        if flight is None:
            return False
        if self._listed is not None and flight.offset != NOT_IN_LOG:
            self._list(self._listed, flight)
        del self._open[packet_id]
        if flight.retained is not None:
            self._topics_bytes -= len(flight.retained.topic)
        if flight.qos == 2 and not failed:
            self.releasing[packet_id] = None
        if flight.on_done is not None:
            flight.on_done()
        return True

    def _list(self, listed: set[int], flight: Flight) -> None:
        """What is not listed comes again after a reconnect, which QoS 1 allows."""
        if len(listed) >= LISTED_MAX and flight.offset == next(self._open_offsets()):
            listed -= {one for one in listed if one < flight.offset}
        if len(listed) < LISTED_MAX or flight.qos == 2:
            listed.add(flight.offset)

    def _open_offsets(self) -> Iterator[int]:
        """In ascending order."""
        return (one.offset for one in self._open.values() if one.offset != NOT_IN_LOG)

    def abandon(self, retained: mq.SentRetained) -> None:
        """Unless this inherited message was sent again, let the next `give_up_below` end its exchange."""
        flight = self.inherited.get(retained.packet_id)
        if flight is not None:
            self.inherited[retained.packet_id] = flight._replace(retained=None)

    def give_up_below(self, offset: int) -> list[int]:
        """End the inherited exchanges whose messages are gone, and return the ids of those with QoS 2, for PUBREL.

        Otherwise the client would drop the next message with such an id as a repeat.
        """
        gone = [its for its, one in self.inherited.items() if one.offset < offset and one.retained is None]
        packet_ids = [one for one in gone if self._take_inherited(one).qos == 2]
        self.releasing.update(dict.fromkeys(packet_ids))
        return packet_ids

    def progress(self, next_offset: int) -> mq.Progress:
        """What the session must store. `next_offset` is the first that may still have to be sent."""
        open_offsets = list(self._open_offsets())
        cursor = min(open_offsets, default=next_offset)
        progress = mq.Progress(cursor=cursor, releasing=self.releasing)
        flights = self._open | self.inherited
        progress.sending.update({its: one.offset for its, one in flights.items() if one.qos == 2})
        if self._listed is not None:
            self._listed = {one for one in self._listed if one >= cursor}
            progress.done.extend(sorted(self._listed))
            return progress
        for packet_id, flight in flights.items():
            if flight.retained is not None:
                progress.retained.append(flight.retained)
            elif flight.qos == 1 and flight.offset != NOT_IN_LOG and packet_id != usual_id(flight.offset):
                progress.displaced[packet_id] = flight.offset
        done = RangeSet((start, stop) for start, stop in self._done_before if stop > next_offset)
        for offset, following in zip(open_offsets, [*open_offsets[1:], next_offset], strict=False):
            done.add(offset + 1, following)
        progress.done_bounds.extend([bound for bounds in done for bound in bounds])
        return progress


def _flights_in(stored: mq.Progress) -> dict[int, Flight]:
    flights = {packet_id: Flight(offset, 2) for packet_id, offset in sorted(stored.sending.items())}
    flights |= {packet_id: Flight(offset, 1) for packet_id, offset in sorted(stored.displaced.items())}
    return flights | {one.packet_id: Flight(NOT_IN_LOG, one.qos, retained=one) for one in stored.retained}
