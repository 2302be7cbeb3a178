"""Decodes the packets that clients send, and encodes those that a node sends."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from quorumlog.node.mqtt.wire import (
    V5,
    V31,
    V311,
    MqttError,
    PacketReader,
    Properties,
    Property,
    Reason,
    encode_property,
    malformed,
    protocol_error,
    sized,
    varint,
)
from quorumlog.node.util.mqtt_filters import LEVELS_MAX, is_text, is_topic

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE, SUBACK = range(1, 10)
UNSUBSCRIBE, UNSUBACK, PINGREQ, PINGRESP, DISCONNECT = range(10, 15)
PACKET_BYTES_MIN: Final = 1 << 20
"""A node reads packets of this size however low its topic's limit is, and no larger ones before the login."""
PACKET_FILTERS_MAX: Final = 20_000
"""A packet is decoded in one go, so this bounds how long the node does nothing else."""
REASON_CHARACTERS_MAX: Final = 500
PONG: Final = bytes((PINGRESP << 4, 0))

QOS: Final = 3
NO_LOCAL: Final = 4
RETAIN_AS_PUBLISHED: Final = 8
RETAINED_IF_NEW: Final = 16
NO_RETAINED: Final = 32
"""The bits of a subscription's options."""

_BRIDGE: Final = 0x80
"""mosquitto adds this to the protocol level, to say that it is a broker."""
_PROTOCOLS: Final = {
    (b"MQIsdp", V31),
    (b"MQIsdp", V31 | _BRIDGE),
    (b"MQTT", V311),
    (b"MQTT", V311 | _BRIDGE),
    (b"MQTT", V5),
}
_DUP: Final = 8
_OF_PUBACK: Final = (0, 0x10, 0x80, 0x83, 0x87, 0x90, 0x91, 0x97, 0x99)
_OF_PUBREL: Final = (0, 0x92)
_REASON_CODES: Final = {
    PUBACK: _OF_PUBACK,
    PUBREC: _OF_PUBACK,
    PUBREL: _OF_PUBREL,
    PUBCOMP: _OF_PUBREL,
    DISCONNECT: (0, 4, *range(0x80, 0x84), 0x87, 0x89, *range(0x8B, 0x91), *range(0x93, 0xA3)),
}
"""Those that the specification lists for each kind of packet."""
_P: Final = Property
_OF_MESSAGE: Final = (_P.PAYLOAD_FORMAT, _P.MESSAGE_EXPIRY, _P.CONTENT_TYPE, _P.RESPONSE_TOPIC, _P.CORRELATION_DATA)
_OF_PUBLISH: Final = (*_OF_MESSAGE, _P.TOPIC_ALIAS)
_OF_CONNECT: Final = (
    *(_P.SESSION_EXPIRY, _P.RECEIVE_MAXIMUM, _P.MAXIMUM_PACKET_SIZE, _P.TOPIC_ALIAS_MAXIMUM),
    *(_P.REQUEST_RESPONSE_INFORMATION, _P.REQUEST_PROBLEM_INFORMATION),
    *(_P.AUTHENTICATION_METHOD, _P.AUTHENTICATION_DATA),
)
_V3_CONNACK: Final = {
    Reason.UNSUPPORTED_PROTOCOL_VERSION: 1,
    Reason.CLIENT_IDENTIFIER_NOT_VALID: 2,
    **dict.fromkeys((Reason.SERVER_UNAVAILABLE, Reason.SERVER_BUSY, Reason.SERVER_SHUTTING_DOWN), 3),
    Reason.QUOTA_EXCEEDED: 3,
    Reason.BAD_USER_NAME_OR_PASSWORD: 4,
    Reason.NOT_AUTHORIZED: 5,
}
_ONLY_IN_CONNACK: Final = (Reason.SERVER_UNAVAILABLE, Reason.BAD_USER_NAME_OR_PASSWORD)
_NOT_IN_CONNACK: Final = (
    *(Reason.SERVER_SHUTTING_DOWN, Reason.SESSION_TAKEN_OVER),
    *(Reason.KEEP_ALIVE_TIMEOUT, Reason.ADMINISTRATIVE_ACTION),
)


@dataclass(slots=True)
class Publish:
    """A message or a will. The topic is empty if an alias stands for it."""

    topic: bytes
    payload: bytes
    qos: int
    retain: bool
    properties: Properties
    packet_id: int = 0


@dataclass(slots=True)
class Connect:
    """CONNECT."""

    version: int
    clean: bool
    keepalive_seconds: int
    properties: Properties
    client_id: bytes
    will: Publish | None = None
    user: str | None = None
    password: bytes | None = field(default=None, repr=False)
    is_bridge: bool = False
    """Whether a broker speaks MQTT 3, and wants No Local and Retain As Published on all its filters."""


class Ack(NamedTuple):
    """PUBACK, PUBREC, PUBREL or PUBCOMP."""

    kind: int
    packet_id: int
    failed: bool


class Subscribe(NamedTuple):
    """SUBSCRIBE."""

    packet_id: int
    filters: list[tuple[bytes, int]]
    """With the options of each. They may be invalid, which fails only them."""
    subscription_id: int


class Unsubscribe(NamedTuple):
    """UNSUBSCRIBE."""

    packet_id: int
    filters: list[bytes]


class Disconnect(NamedTuple):
    """DISCONNECT."""

    keeps_will: bool
    expiry_seconds: int | None


class Ping(NamedTuple):
    """PINGREQ."""


Packet = Publish | Ack | Subscribe | Unsubscribe | Disconnect | Ping


def version_of(body: bytes) -> int:
    """The version in which to answer a CONNECT, even one that is malformed."""
    return V5 if body.startswith(b"\0\4MQTT\5") else V311


def decode_connect(body: bytes) -> Connect:
    """Raises MqttError."""
    reader = PacketReader(body)
    name = reader.binary()
    level = reader.number(1)
    if (name, level) not in _PROTOCOLS:
        text = f"the client speaks {name[:10]!r} level {level}: set it to MQTT 3.1, 3.1.1 or 5"
        raise MqttError(Reason.UNSUPPORTED_PROTOCOL_VERSION, text)
    version = level & ~_BRIDGE
    flags = reader.number(1)
    keepalive_seconds = reader.number(2)
    has_will = flags & 4
    will_qos = flags >> 3 & 3
    has_user = flags & 128
    has_password = flags & 64
    has_stray_flags = (
        flags & 1 or (flags & 0x38 and not has_will) or (version == V311 and has_password and not has_user)
    )
    if will_qos == 3 or (has_stray_flags and version != V31):  # MQTT 3.1 ignores them
        raise malformed(f"CONNECT cannot have the flags {flags:#04x}")
    properties = reader.properties(_OF_CONNECT) if version == V5 else {}
    connect = Connect(
        version, bool(flags & 2), keepalive_seconds, properties, reader.text(), is_bridge=level != version
    )
    if has_will:
        about = reader.properties((*_OF_MESSAGE, _P.WILL_DELAY)) if version == V5 else {}
        connect.will = Publish(reader.binary(), reader.binary(), will_qos, bool(flags & 32), about)
        _check_message(connect.will)
    # In MQTT 3.1, the packet may end although its flags announce these.
    if has_user and (reader.left_bytes or version != V31):
        connect.user = reader.text().decode()
    if has_password and (reader.left_bytes or version != V31):
        connect.password = reader.binary()
    reader.end()
    if _P.AUTHENTICATION_METHOD in properties:
        text = "enhanced authentication is not supported: send a password or a token as the password"
        raise MqttError(Reason.BAD_AUTHENTICATION_METHOD, text)
    return connect


def decode(first: int, body: bytes, version: int) -> Packet:
    """Decode a packet that follows CONNECT, from its first byte and its body. Raises MqttError."""
    if first == PUBACK << 4 and len(body) == 2 and (packet_id := int.from_bytes(body)):  # the most frequent one
        return Ack(PUBACK, packet_id, False)
    kind = first >> 4
    reader = PacketReader(body)
    if kind == PUBLISH:
        return _publish(first, reader, version)
    if version != V31 and first & 15 != (2 if kind in (PUBREL, SUBSCRIBE, UNSUBSCRIBE) else 0):
        raise malformed(f"a packet of type {kind} cannot have the flags {first & 15}")
    packet: Packet
    if PUBACK <= kind <= PUBCOMP:
        packet = Ack(kind, reader.packet_id(), _outcome(kind, reader, version, (_P.REASON_STRING,))[0] >= 0x80)
    elif kind in (SUBSCRIBE, UNSUBSCRIBE):
        packet = _subscribe(reader, version, adds=kind == SUBSCRIBE)
    elif kind == DISCONNECT:
        code, properties = _outcome(kind, reader, version, (_P.REASON_STRING, _P.SESSION_EXPIRY, _P.SERVER_REFERENCE))
        packet = Disconnect(code != 0, properties.get(_P.SESSION_EXPIRY))
    elif kind == PINGREQ:
        packet = Ping()
    else:
        raise protocol_error(f"a packet of type {kind} is not expected from a connected client")
    reader.end()
    return packet


def _publish(first: int, reader: PacketReader, version: int) -> Publish:
    if (qos := first >> 1 & 3) == 3 or (first & _DUP and not qos and version != V31):
        raise malformed(f"PUBLISH cannot have the flags {first & 15}")
    topic = reader.binary()
    packet_id = reader.packet_id() if qos else 0
    properties = reader.properties(_OF_PUBLISH) if version == V5 else {}
    publish = Publish(topic, reader.take(reader.left_bytes), qos, bool(first & 1), properties, packet_id)
    _check_message(publish)
    return publish


def _check_message(publish: Publish) -> None:
    """As mosquitto does, take an expiry of 0 and an empty response topic as unset. Some clients send them so."""
    for name in (_P.MESSAGE_EXPIRY, _P.RESPONSE_TOPIC) if publish.properties else ():
        if not publish.properties.get(name):
            publish.properties.pop(name, None)
    if not is_topic(publish.topic) and (publish.topic or _P.TOPIC_ALIAS not in publish.properties):
        rule = f"use 1 to {LEVELS_MAX} levels of UTF-8, without +, # or control characters"
        raise MqttError(Reason.TOPIC_NAME_INVALID, f"{publish.topic[:60]!r} is not a valid topic: {rule}")
    if publish.properties and not is_topic(response_topic := publish.properties.get(_P.RESPONSE_TOPIC, b"-")):
        raise protocol_error(f"{response_topic[:60]!r} is not a valid response topic")


def _outcome(kind: int, reader: PacketReader, version: int, allowed: Sequence[int]) -> tuple[int, Properties]:
    """The reason code and the properties, which a packet may leave out."""
    if version != V5 or not reader.left_bytes:
        return 0, {}
    code = reader.number(1)
    if code not in _REASON_CODES[kind]:
        raise protocol_error(f"a packet of type {kind} cannot have the reason code {code:#04x}")
    return code, reader.properties(allowed) if reader.left_bytes else {}


def _subscribe(reader: PacketReader, version: int, *, adds: bool) -> Subscribe | Unsubscribe:
    packet_id = reader.packet_id()
    properties = reader.properties((_P.SUBSCRIPTION_ID,) if adds else ()) if version == V5 else {}
    filters: list[tuple[bytes, int]] = []
    while reader.left_bytes:
        name = reader.text()
        if not name:
            raise protocol_error("a filter is empty")
        options = reader.number(1) if adds else 0
        if options & QOS == 3 or options >= (RETAINED_IF_NEW | NO_RETAINED if version == V5 else 3):
            raise malformed(f"a subscription cannot have the options {options:#04x}")
        if len(filters) == PACKET_FILTERS_MAX:
            raise MqttError(Reason.QUOTA_EXCEEDED, f"a packet has over {PACKET_FILTERS_MAX} filters: send several")
        filters.append((name, options))
    if not filters:
        raise protocol_error("the packet names no filter")
    if adds:
        return Subscribe(packet_id, filters, properties.get(_P.SUBSCRIPTION_ID, 0))
    return Unsubscribe(packet_id, [name for name, _ in filters])


class Encoder:
    """Encodes for one client: in its version, and with reason strings only where it takes them."""

    __slots__ = ("_tells_problems", "packet_bytes_max", "version")

    def __init__(self, version: int, properties: Properties) -> None:
        self.version = version
        self.packet_bytes_max: int = properties.get(_P.MAXIMUM_PACKET_SIZE, 1 << 28)
        self._tells_problems = bool(properties.get(_P.REQUEST_PROBLEM_INFORMATION, 1))

    def connack(self, present: bool, limits: dict[Property, int], assigned_id: bytes) -> bytes:
        """The `limits` are left out if the client takes no packet that large. Raises MqttError."""
        head = bytes((present and self.version != V31, 0))  # MQTT 3.1 has no such flag
        needed = encode_property(_P.ASSIGNED_CLIENT_ID, assigned_id) if assigned_id else b""
        for properties in b"".join([encode_property(*one) for one in limits.items()]) + needed, needed:
            packet = self._packet(CONNACK << 4, head, properties)
            if len(packet) <= self.packet_bytes_max:
                return packet
        text = f"CONNACK does not fit the client's Maximum Packet Size of {self.packet_bytes_max} bytes"
        raise MqttError(Reason.PACKET_TOO_LARGE, text)

    def refusal(self, error: MqttError) -> bytes:
        """The CONNACK of a refused client. MQTT 3.1.1 has none for a malformed packet."""
        if self.version == V5:
            reason = Reason.SERVER_UNAVAILABLE if error.reason in _NOT_IN_CONNACK else error.reason
            return self._explained(CONNACK << 4, bytes((0, reason)), error)
        return bytes((CONNACK << 4, 2, 0, _V3_CONNACK[error.reason])) if error.reason in _V3_CONNACK else b""

    def disconnect(self, error: MqttError) -> bytes:
        """MQTT 3.1.1 only closes the connection."""
        reason = Reason.SERVER_BUSY if error.reason in _ONLY_IN_CONNACK else error.reason
        return self._explained(DISCONNECT << 4, bytes((reason,)), error) if self.version == V5 else b""

    def ack(self, kind: int, packet_id: int, error: MqttError | None = None) -> bytes:
        """PUBACK, PUBREC, PUBREL or PUBCOMP. MQTT 3.1.1 cannot carry the error."""
        first = kind << 4 | 2 * (kind == PUBREL)
        if error is None or self.version != V5:
            return bytes((first, 2, packet_id >> 8, packet_id & 255))
        head = packet_id.to_bytes(2) + bytes((error.reason,))
        return self._explained(first, head, error if self._tells_problems else None)

    def suback(self, packet_id: int, results: Sequence[int | MqttError]) -> bytes:
        """`results` has the granted QoS of each filter, or why it was refused."""
        errors = [one for one in results if isinstance(one, MqttError) and self._tells_problems]
        codes = [one if isinstance(one, int) else one.reason if self.version == V5 else 0x80 for one in results]
        return self._explained(SUBACK << 4, packet_id.to_bytes(2), errors[0] if errors else None, bytes(codes))

    def unsuback(self, packet_id: int, existed: Sequence[bool]) -> bytes:
        codes = bytes(0 if one else Reason.NO_SUBSCRIPTION_EXISTED for one in existed)
        return self._packet(UNSUBACK << 4, packet_id.to_bytes(2), b"", codes if self.version == V5 else b"")

    def publish(self, flags: int, topic: bytes, packet_id: int, properties: bytes, payload: bytes) -> bytes:
        """`packet_id` is 0 for QoS 0."""
        head = sized(topic) + packet_id.to_bytes(2) if packet_id else sized(topic)
        return self._packet(PUBLISH << 4 | flags, head, properties, payload)

    def _explained(self, first: int, head: bytes, error: MqttError | None, tail: bytes = b"") -> bytes:
        if error is not None and is_text(text := str(error)[:REASON_CHARACTERS_MAX].encode(errors="replace")):
            packet = self._packet(first, head, encode_property(_P.REASON_STRING, text), tail)
            if len(packet) <= self.packet_bytes_max:
                return packet
        return self._packet(first, head, b"", tail)

    def _packet(self, first: int, head: bytes, properties: bytes, tail: bytes = b"") -> bytes:
        if self.version == V5:
            head += varint(len(properties)) + properties
        return b"".join((bytes((first,)), varint(len(head) + len(tail)), head, tail))
