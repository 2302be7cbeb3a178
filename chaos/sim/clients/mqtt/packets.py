"""The packets of a client. With `properties`, which are encoded already, they are of MQTT 5; with None, of 3.1.1."""

from __future__ import annotations

from typing import NamedTuple

from quorumlog.node.mqtt import packets
from quorumlog.node.mqtt.wire import PacketReader, sized, varint


class Received(NamedTuple):
    """A PUBLISH from the node."""

    topic: bytes
    payload: bytes
    qos: int
    retain: bool
    dup: bool
    packet_id: int
    properties: bytes


class Will(NamedTuple):
    """The will of a CONNECT."""

    topic: bytes
    payload: bytes
    retain: bool = False
    properties: bytes = b""


def packet(first: int, body: bytes = b"") -> bytes:
    return bytes((first,)) + varint(len(body)) + body


def _block(properties: bytes | None) -> bytes:
    return b"" if properties is None else varint(len(properties)) + properties


def connect(
    client_id: bytes,
    properties: bytes | None,
    *,
    clean: bool = True,
    keepalive_seconds: int = 0,
    will: Will | None = None,
    login: tuple[bytes, ...] = (),
) -> bytes:
    """`login` is the user and the password. A will has QoS 1."""
    flags = 2 * clean | 0xC0 * bool(login)
    payload = sized(client_id)
    if will is not None:
        flags |= 4 | 8 | 32 * will.retain
        payload += _block(None if properties is None else will.properties) + sized(will.topic) + sized(will.payload)
    head = sized(b"MQTT") + bytes((4 if properties is None else 5, flags)) + keepalive_seconds.to_bytes(2)
    return packet(packets.CONNECT << 4, head + _block(properties) + payload + b"".join(map(sized, login)))


def publish(topic: bytes, payload: bytes, qos: int, packet_id: int, properties: bytes | None, flags: int = 0) -> bytes:
    """`flags` has 1 for retain, and 8 for a repeat."""
    head = sized(topic) + packet_id.to_bytes(2) * bool(qos) + _block(properties)
    return packet(packets.PUBLISH << 4 | qos << 1 | flags, head + payload)


def subscribe(name: bytes, options: int, properties: bytes | None) -> bytes:
    return packet(packets.SUBSCRIBE << 4 | 2, b"\0\1" + _block(properties) + sized(name) + bytes((options,)))


def unsubscribe(name: bytes, properties: bytes | None) -> bytes:
    return packet(packets.UNSUBSCRIBE << 4 | 2, b"\0\1" + _block(properties) + sized(name))


def ack(kind: int, packet_id: int) -> bytes:
    return packet(kind << 4 | 2 * (kind == packets.PUBREL), packet_id.to_bytes(2))


def received(first: int, body: bytes, *, has_properties: bool) -> Received:
    reader = PacketReader(body)
    qos = first >> 1 & 3
    topic = reader.text()
    packet_id = reader.packet_id() if qos else 0
    properties = reader.take(reader.varint()) if has_properties else b""
    return Received(topic, reader.take(reader.left_bytes), qos, bool(first & 1), bool(first & 8), packet_id, properties)
