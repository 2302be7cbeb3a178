"""The parts of a sample that cover what MQTT stores; see sample_data.py.

One release runs each part's `write`, and a later one its `check`. A backup has no MQTT sessions, so a `restored` sample
lacks them, with their wills and shared subscriptions.
"""

import socket
from contextlib import ExitStack
from typing import NamedTuple

import quorumlog
from tests.compat.sample_part import DECADES, FOREVER, PASSWORD, USER, Part
from tests.harness.waiting import WAIT, until

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE, SUBACK = range(1, 10)
PINGREQ, PINGRESP, DISCONNECT = range(12, 15)
VERSION_5 = 5
NO_KEEPALIVE = b"\0\0"
NO_PROPERTIES = b"\0"

# Properties: an id, and then the value.
NEVER_EXPIRES = b"\x11\xff\xff\xff\xff"
WILL_DELAY = b"\x18" + DECADES.to_bytes(4)
CONTENT_TYPE = b"\x03\x00\x0atext/plain"

# Flags in a packet's first byte, whose upper four bits are its type.
RETAIN = 1
RESERVED_FLAGS = 2  # required in SUBSCRIBE and PUBREL
DUP = 8

# Flags of CONNECT.
CLEAN_START = 0x02
HAS_WILL = 0x04
WILL_QOS_1 = 0x08
WILL_RETAIN = 0x20
HAS_PASSWORD = 0x40
HAS_USER = 0x80


def sized(data):
    """Prefix the length in two bytes, as MQTT does for strings."""
    return len(data).to_bytes(2) + data


def with_length(data):
    """Prefix MQTT's variable byte integer; two bytes are enough here."""
    high, low = divmod(len(data), 128)
    return bytes([low | 128, high] if high else [low]) + data


class Received(NamedTuple):
    topic: str
    payload: bytes
    packet_id: int
    properties: bytes


class RawDevice:
    """Speaks MQTT 5 packet by packet, because a library finishes every exchange that a sample must leave half done."""

    def __init__(self, address, name, *, user=USER, clean=False, will_topic=None, will_properties=b""):
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), WAIT)
        flags = HAS_USER | HAS_PASSWORD | (CLEAN_START if clean else 0)
        will = b""
        if will_topic is not None:
            flags |= HAS_WILL | WILL_QOS_1 | WILL_RETAIN
            will = with_length(will_properties) + sized(will_topic.encode()) + sized(b"gone")
        properties = b"" if clean else NEVER_EXPIRES
        head = sized(b"MQTT") + bytes([VERSION_5, flags]) + NO_KEEPALIVE + with_length(properties)
        with ExitStack() as unless_accepted:
            unless_accepted.enter_context(self.socket)
            self.send(CONNECT, head + sized(name.encode()) + will + sized(user.encode()) + sized(PASSWORD.encode()))
            self.is_resumed, code = self.expect(CONNACK)[:2]
            assert code == 0
            unless_accepted.pop_all()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        """Goes without DISCONNECT, as a device that loses power."""
        self.socket.close()

    def send(self, kind, body=b"", flags=0):
        self.socket.sendall(bytes([kind << 4 | flags]) + with_length(body))

    def take(self, count):
        return self.socket.recv(count, socket.MSG_WAITALL) if count else b""

    def packet(self):
        """Read the next packet, and return its first byte and its body."""
        first, length = self.take(2)
        if length >= 128:  # the top bit says that a second byte of length follows
            length = (length & 0x7F) + 128 * self.take(1)[0]
        return first, self.take(length)

    def expect(self, kind):
        first, body = self.packet()
        assert first >> 4 == kind, body
        return body

    def answer(self, kind, packet_id):
        self.send(kind, packet_id.to_bytes(2), RESERVED_FLAGS if kind == PUBREL else 0)

    def leave(self):
        """Disconnect, and wait until the node has closed the connection."""
        self.send(DISCONNECT)
        while self.socket.recv(4096):
            pass

    def subscribe(self, name, qos):
        packet_id = 1
        body = packet_id.to_bytes(2) + NO_PROPERTIES + sized(name.encode()) + bytes([qos])
        self.send(SUBSCRIBE, body, RESERVED_FLAGS)
        assert self.expect(SUBACK)[-1] == qos

    def publish(self, topic, payload, *, qos=1, packet_id=1, flags=0, properties=b""):
        """With QoS 2, it stops after PUBREC."""
        body = sized(topic.encode()) + packet_id.to_bytes(2) + with_length(properties) + payload
        self.send(PUBLISH, body, qos << 1 | flags)
        reason_code = self.expect(PUBACK if qos == 1 else PUBREC)[2:3]  # after the packet id
        assert reason_code in (b"", b"\0")  # success, which may be left out

    def receive(self):
        """The next message, which has QoS 1 or 2."""
        body = self.expect(PUBLISH)
        topic_end = 2 + int.from_bytes(body[:2])
        packet_id_end = topic_end + 2
        properties_start = packet_id_end + 1  # after their length, which takes one byte here
        properties_end = properties_start + body[packet_id_end]
        return Received(
            topic=body[2:topic_end].decode(),
            payload=body[properties_end:],
            packet_id=int.from_bytes(body[topic_end:packet_id_end]),
            properties=body[properties_start:properties_end],
        )


class Mqtt(Part):
    level = 12

    def device(self, **options):
        """The client with this part's own session."""
        return RawDevice(self.addresses["mqtt"], self.name, **options)

    def visitor(self):
        """A client that leaves no session behind."""
        return RawDevice(self.addresses["mqtt"], "", clean=True)

    def logged(self, topic):
        """The payloads that the log has for this MQTT topic."""
        return [record.value for record in self.read("mqtt") if record.key == topic.encode()]


class MqttRetained(Mqtt):
    suffix = "-retained"
    large = b"large" * 400

    def write(self):
        with self.visitor() as device:
            self.client.topics.alter("mqtt", set=FOREVER)
            for topic, payload in (("a", b"old"), ("b", self.large), ("c", b"cleared"), ("a", b"new"), ("c", b"")):
                device.publish(f"{self.name}/{topic}", payload, flags=RETAIN, properties=CONTENT_TYPE)

    def check(self):
        with self.visitor() as device:
            device.subscribe(f"{self.name}/#", 1)
            received = [device.receive(), device.receive()]
            device.send(PINGREQ)
            device.expect(PINGRESP)  # and so no third message
        assert {one.topic[-1]: one.payload for one in received} == {"a": b"new", "b": self.large}
        assert {one.properties for one in received} == {CONTENT_TYPE}


class MqttSession(Mqtt):
    """With a message in each stage of QoS 2, in both directions, and one that came while it was offline."""

    suffix = "-session"

    def write(self):
        with self.visitor() as sender:
            with self.device() as device:
                device.subscribe(f"{self.name}/in/#", 2)
                device.publish(f"{self.name}/out", b"once", qos=2, packet_id=7)
                sender.publish(f"{self.name}/in/1", b"released", qos=2, packet_id=1)
                device.answer(PUBREC, device.receive().packet_id)
                device.expect(PUBREL)
                sender.publish(f"{self.name}/in/2", b"sent", qos=2, packet_id=2)
                device.receive()
                device.leave()
            sender.publish(f"{self.name}/in/3", b"waiting", qos=2, packet_id=3)

    def check(self):
        with self.device() as device:
            assert device.is_resumed == (not self.restored)
            if device.is_resumed:
                device.answer(PUBCOMP, int.from_bytes(device.expect(PUBREL)[:2]))
                assert [device.receive().payload for _ in range(2)] == [b"sent", b"waiting"]
                device.publish(f"{self.name}/out", b"once", qos=2, packet_id=7, flags=DUP)
        assert self.logged(f"{self.name}/out") == [b"once"]


class MqttWills(Mqtt):
    """A delayed will of an offline session, and the will of a client that is connected when the sample ends."""

    suffix = "-wills"

    def write(self):
        with self.device(will_topic=f"{self.name}/delayed", will_properties=WILL_DELAY):
            pass
        # `held` keeps it connected until the sample ends.
        self.held.enter_context(RawDevice(self.addresses["mqtt"], "", clean=True, will_topic=f"{self.name}/online"))

    def check(self):
        assert self.logged(f"{self.name}/delayed") == []
        with self.device(clean=True):  # ends the session
            if not self.restored:
                until(lambda: self.logged(f"{self.name}/delayed") == self.logged(f"{self.name}/online") == [b"gone"])


class MqttShare(Mqtt):
    suffix = "-share"

    def write(self):
        with self.visitor() as sender:
            with self.device() as device:
                device.subscribe(f"$share/pool/{self.name}", 1)
                sender.publish(self.name, b"acked")
                device.answer(PUBACK, device.receive().packet_id)
                device.leave()
            sender.publish(self.name, b"waiting")
        until(lambda: self.unsettled() == [b"waiting"])

    def unsettled(self):
        """The payloads that are left in the work queue behind the shared subscription."""
        (name,) = [one.name for one in self.client.queues.list() if f"ql-key:{self.name}" in (one.tags or ())]
        return [record.value for record in self.client.queues.peek(name)]

    def check(self):
        if not self.restored:
            with self.device() as device:
                assert device.receive().payload == b"waiting"


class MqttExactResume(Mqtt):
    """A session that has acknowledged a range behind an open message, and has left a retained message open."""

    level = 13
    suffix = "-resume"

    def write(self):
        with self.visitor() as sender:
            sender.publish(f"{self.name}/state", b"retained", flags=RETAIN)
            with self.device() as device:
                device.subscribe(f"{self.name}/#", 1)
                assert device.receive().payload == b"retained"
                for payload in (b"open", b"acked", b"acked", b"acked"):
                    sender.publish(f"{self.name}/events", payload)
                    if (received := device.receive()).payload == b"acked":
                        device.answer(PUBACK, received.packet_id)
                device.leave()
            for _ in range(3):
                sender.publish(f"{self.name}/events", b"waiting")

    def check(self):
        if not self.restored:
            with self.device() as device:
                payloads = sorted(device.receive().payload for _ in range(5))
            assert payloads == [b"open", b"retained", b"waiting", b"waiting", b"waiting"]


class MqttFleet(Mqtt):
    """An ACL with `{client}`, the owner of a retained message, and sessions that were ended or whose user is gone."""

    level = 13
    suffix = "-fleet"

    def acl(self):
        return quorumlog.Acl(self.name, "write", "mqtt-topic", "fleet/{client}/#")

    def sessions(self):
        return [session.client_id for session in self.client.mqtt.sessions(prefix=self.name)]

    def write(self):
        self.client.users.create(self.name, PASSWORD)
        for name, user in ((f"{self.name}-ended", USER), (f"{self.name}-orphan", self.name), (self.name, USER)):
            with RawDevice(self.addresses["mqtt"], name, user=user) as device:
                device.leave()
        with self.visitor() as device:
            device.publish(self.name, b"owned", flags=RETAIN)
        assert self.client.mqtt.end_sessions(client_id=f"{self.name}-ended") == 1
        self.client.users.delete(self.name)
        self.client.acls.add(self.acl())
        until(lambda: self.sessions() == [self.name])

    def check(self):
        assert self.acl() in self.client.acls.list()
        assert self.sessions() == ([] if self.restored else [self.name])
        assert [one.payload for one in self.client.mqtt.retained(self.name, user=USER)] == [b"owned"]
