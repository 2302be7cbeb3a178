"""MQTT's packets, filters and headers."""

from contextlib import suppress
from types import SimpleNamespace

from quorumlog.common.mqtt_matching import covers
from quorumlog.node.listeners.mqtt.websocket import WebSocket
from quorumlog.node.mqtt import packets
from quorumlog.node.mqtt.messages import MqttMessage, qos_and_retain, to_record
from quorumlog.node.mqtt.wire import V5, V31, V311, MqttError, Property, read_varint, varint
from quorumlog.node.util.mqtt_filters import Trie, is_filter, is_topic, overlap
from quorumlog.proto import client_pb2 as pb

HEADERS = ("ql-ttl-ms", "ql-mqtt-qos", "ql-mqtt-content-type", "ql-mqtt-response-topic", "ql-mqtt-user-", "own")
UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n"
)


def mqtt(data: bytes) -> None:
    """The input is a first byte and a body. A message that is accepted must reach a subscriber unchanged."""
    first_byte = data[0] if data else 0
    body = data[1:]
    with suppress(MqttError):
        read_varint(data, 1)
    with suppress(MqttError):
        packets.decode_connect(body)
    for version in V31, V311, V5:
        try:
            packet = packets.decode(first_byte, body, version)
        except MqttError as error:
            packets.Encoder(version, {}).disconnect(error)
        else:
            if isinstance(packet, packets.Publish) and packet.topic:
                # These two need not arrive as they were sent, so both sides of the comparison get None for them.
                ignored = dict.fromkeys((Property.TOPIC_ALIAS, Property.MESSAGE_EXPIRY))
                got = _delivered(to_record(packet))
                assert (got.topic, got.payload, got.qos) == (packet.topic, packet.payload, packet.qos)
                assert got.properties | ignored == packet.properties | ignored
    # A record from another protocol may have any bytes in its headers.
    _delivered(pb.Record(key=b"a", headers=[pb.Header(name=name, value=body) for name in HEADERS]))
    # As a WebSocket's input: in place of the handshake, after it, and in one piece with it.
    for parts in (data,), (UPGRADE, data), (UPGRADE + data,):
        socket = WebSocket(SimpleNamespace(write=len, writable=True))
        for part in parts:
            socket.write(socket.receive(part))
        socket.close()
    # As "FILTER TOPIC": all four ways to match must agree.
    pattern, _, topic = body.partition(b" ")
    if is_filter(pattern) and is_topic(topic):
        filters = Trie[bool]()
        topics = Trie[bool]()
        filters.put(pattern, True)
        topics.put(topic, True)
        matches = covers(pattern, topic)
        assert matches == overlap(pattern, topic) == any(filters.of_filters(topic)) == any(topics.of_topics(pattern))


def _delivered(record: pb.Record) -> packets.Publish:
    """Encode the record for an MQTT 5 subscriber, and decode what that would receive."""
    message = MqttMessage(record)
    assert (message.qos, message.retain) == qos_and_retain(record)
    packet = packets.Encoder(V5, {}).publish(
        flags=message.qos << 1,
        topic=message.topic,
        packet_id=message.qos,  # any will do that is 0 only for QoS 0
        properties=message.properties(now_ms=0, subscription_ids=()),
        payload=message.payload,
    )
    size_bytes, start = read_varint(packet, 1) or (0, 0)
    assert packet[1:start] == varint(size_bytes)
    got = packets.decode(packet[0], packet[start:], V5)
    assert isinstance(got, packets.Publish)
    return got
