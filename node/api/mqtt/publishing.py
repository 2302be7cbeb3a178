"""Stores a client's messages, and acknowledges them in their order once a majority has synced them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from quorumlog.node.api.mqtt.client import Client
from quorumlog.node.api.mqtt.line import Line, Place
from quorumlog.node.broker.mqtt.uplink import RECORD_BYTES, Write
from quorumlog.node.mqtt.messages import sender_tag, to_record
from quorumlog.node.mqtt.packets import PUBACK, PUBCOMP, PUBREC, Publish
from quorumlog.node.mqtt.wire import V5, MqttError, Property, Reason, protocol_error, unknown_packet_id

RECEIVE_MAX: Final = 256
"""Unanswered messages of one client. At this many, or at PENDING_BYTES_MAX, the node stops reading."""
PENDING_BYTES_MAX: Final = 2 << 20
UNRELEASED_MAX: Final = 8192
"""Messages with QoS 2 that await PUBREL. It is generous, because MQTT 3.1.1 cannot be told a limit."""
ALIASES_MAX: Final = 16
WRITE_BYTES: Final = 1 << 10
"""The memory of a waiting message, besides two copies of its record."""
_IN_PUBACK: Final = (Reason.NOT_AUTHORIZED, Reason.QUOTA_EXCEEDED, Reason.IMPLEMENTATION_SPECIFIC_ERROR)


class Publisher:
    """`save(place, packet_id)` makes a packet ready once the session has forgotten that id."""

    def __init__(self, client: Client, received: Iterable[int], save: Callable[[Place, int], None]) -> None:
        self.marks_own = False
        """Whether the client has subscribed with No Local."""
        self.replies = Line(client.output)
        self._client = client
        self._save = save
        self._received = set(received)
        """A message with one of these ids is a repeat."""
        self._writes: dict[Write, tuple[list[Place], int, int]] = {}
        """The answers that wait for each, its QoS and its packet id."""
        self._pending_bytes = 0
        self._aliases: dict[int, bytes] = {}

    @property
    def is_full(self) -> bool:
        """Whether the client's next packet must wait."""
        return max(len(self._writes), len(self.replies)) > RECEIVE_MAX or self._pending_bytes >= PENDING_BYTES_MAX

    def publish(self, publish: Publish) -> None:
        """Raises MqttError."""
        client = self._client
        qos = publish.qos
        packet_id = publish.packet_id
        if Property.TOPIC_ALIAS in publish.properties:
            self._resolve_alias(publish)
        if qos == 2 and packet_id in self._received:
            self._answer_repeat(packet_id)
            return
        if qos == 2 and len(self._received) >= UNRELEASED_MAX:
            raise MqttError(Reason.RECEIVE_MAXIMUM_EXCEEDED, f"{UNRELEASED_MAX} messages with QoS 2 await PUBREL")
        record = to_record(publish, sender_tag(client.key, publish.topic) if self.marks_own else b"")
        stored_id = packet_id if qos == 2 and client.is_persistent else 0
        write = Write(client.number, record, record.ByteSize(), stored_id, self._on_done)
        places = [self.replies.hold(client.encoder.ack(PUBACK if qos == 1 else PUBREC, packet_id))] if qos else []
        self._writes[write] = places, qos, packet_id
        self._add_pending(write, 1)
        if qos == 2:
            self._received.add(packet_id)
        if (refusal := refuse_message(client, publish, write.size_bytes)) is None:
            client.hub.uplink.write(write)
        else:
            self._on_done(write, refusal)

    def _answer_repeat(self, packet_id: int) -> None:
        """A repeat of a message that is not stored yet shares its outcome."""
        packet = self._client.encoder.ack(PUBREC, packet_id)
        if places := next((its[0] for its in self._writes.values() if its[1:] == (2, packet_id)), None):
            places.append(self.replies.hold(packet))
        else:
            self.replies.send(packet)

    def _resolve_alias(self, publish: Publish) -> None:
        if not 0 < (alias := publish.properties[Property.TOPIC_ALIAS]) <= ALIASES_MAX:
            raise MqttError(Reason.TOPIC_ALIAS_INVALID, f"topic alias {alias} is not from 1 to {ALIASES_MAX}")
        old = self._aliases.get(alias, b"")
        if not (publish.topic or old):
            raise protocol_error(f"topic alias {alias} was never set")
        publish.topic = self._aliases[alias] = publish.topic or old
        self._client.context.reservation.hold(len(publish.topic) - len(old))

    def check_permissions(self) -> None:
        """Withdraw the waiting messages that the client may no longer publish."""
        for write in self._writes:
            write.refusal = write.refusal or self._client.access.refuse_publish(write.record.key)

    def _add_pending(self, write: Write, sign: int) -> None:
        self._pending_bytes += sign * write.size_bytes
        self._client.context.reservation.hold(sign * (WRITE_BYTES + 2 * write.size_bytes))

    def _on_done(self, write: Write, error: MqttError | None) -> None:
        is_oldest = write is next(iter(self._writes))
        client = self._client
        (places, qos, packet_id) = self._writes.pop(write)
        self._add_pending(write, -1)
        if error is not None and qos == 2:
            self._received.discard(packet_id)
        if error is None:
            for place in places:
                place.is_ready = True
        elif not qos or client.encoder.version != V5 or error.reason not in _IN_PUBACK:
            client.end(error)  # the only way to tell it
            for later in self._writes if is_oldest else ():  # they would overtake its resend
                later.refusal = error
        else:
            client.count_refusal("publish", error)
            packet = client.encoder.ack(PUBACK if qos == 1 else PUBREC, packet_id, error)
            for place in places:
                place.packet = packet
                place.is_ready = True
        client.wake()

    def release(self, packet_id: int) -> None:
        """Handle PUBREL. The client may use the id again after PUBCOMP, so the session must forget it first."""
        client = self._client
        error = None if packet_id in self._received else unknown_packet_id(packet_id)
        self._received.discard(packet_id)
        packet = client.encoder.ack(PUBCOMP, packet_id, error)
        if client.is_persistent and error is None:
            self._save(self.replies.hold(packet), packet_id)
        else:
            self.replies.send(packet)


def refuse_message(client: Client, publish: Publish, size_bytes: int) -> MqttError | None:
    """Why a message or a will is not taken. `size_bytes` is that of its record."""
    hub = client.hub
    if (denial := client.access.refuse_publish(publish.topic)) is not None:
        return denial
    if size_bytes + RECORD_BYTES > hub.uplink.size_bytes_max:
        text = f"a message of {size_bytes} bytes is too large: raise max.message.bytes of topic {hub.topics[0].name!r}"
        return MqttError(Reason.PACKET_TOO_LARGE, text)
    topic = publish.topic
    payload_bytes = len(publish.payload)
    if publish.retain and not hub.retained.has_room(topic, payload_bytes, size_bytes - len(topic) - payload_bytes):
        text = "the memory for retained messages is full: clear some, or raise the nodes' memory_bytes"
        return MqttError(Reason.QUOTA_EXCEEDED, text)
    return None
