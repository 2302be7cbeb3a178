"""An MQTT client that a test drives step by step. It is the `Link` of a real connection; paho does its properties."""

from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from quorumlog.chaos.sim.clients.mqtt import packets as sent
from quorumlog.node.broker.core.resources.request_memory import MemoryAccount
from quorumlog.node.mqtt.packets import CONNACK, DISCONNECT, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, SUBACK
from quorumlog.node.mqtt.wire import read_varint, varint


def encoded(kind=PacketTypes.PUBLISH, **values):
    properties = Properties(kind)
    for name, value in values.items():
        setattr(properties, name, value)
    packed = properties.pack()
    return packed[read_varint(packed, 0)[1] :]


def decoded(data, kind=PacketTypes.PUBLISH):
    return Properties(kind).unpack(varint(len(data)) + data)[0].json()


class MqttClient:
    """With `acks`, it acknowledges what it gets."""

    listener, writable, throttled, reading, closed = "mqtt", True, False, True, False

    def __init__(self, node, *, version=5, user=None, host="127.0.0.1", acks=True):
        self.world, self.node, self.broker, self.account = node.world, node, node.broker, MemoryAccount()
        self.host, self.principal, self.acks, self.none = host, user, acks, b"" if version == 5 else None
        self.packets, self.messages, self.reason, self.last_id = [], [], None, 0
        self.connection = node.accept(self.listener, self)

    def write(self, data, split=None):
        while data and not self.closed:
            size, start = read_varint(data, 1)
            first, body, data = data[0], data[start : start + size], data[start + size :]
            if first >> 4 == PUBLISH:
                self.messages.append(message := sent.received(first, body, has_properties=self.none is not None))
                if self.acks and message.qos:
                    self.send_soon(sent.ack(PUBACK if message.qos == 1 else PUBREC, message.packet_id))
            elif first >> 4 == PUBREL and self.acks:
                self.send_soon(sent.ack(PUBCOMP, int.from_bytes(body)))
            else:
                self.packets.append((first >> 4, body))

    def set_reading(self, reading):
        self.reading = reading

    def call_later(self, seconds, action):
        self.broker.timers.at(self.broker.clock.now() + seconds, action)

    def warn(self, message):
        pass

    def close(self, reason=None):
        if not self.closed:
            self.closed, self.reason = True, reason
            self.call_later(0, self.connection.on_closed)

    def send_soon(self, data):
        self.call_later(0.001, lambda: self.closed or self.connection.on_data(data))

    def feed(self, *packets):
        self.connection.on_data(b"".join(packets))
        self.node.pump()

    def drop(self):
        self.close()
        self.node.pump()

    def next(self, kind):
        self.world.run_until(lambda: bool(self.packets), 45, f"no packet of type {kind}")
        assert self.packets[0][0] == kind, self.packets
        return self.packets.pop(0)[1]

    def try_connect(self, name, *, clean=True, keepalive_seconds=0, will=None, login=(), **values):
        """Returns the code of CONNACK."""
        properties = self.none if self.none is None else encoded(PacketTypes.CONNECT, **values)
        options = {"clean": clean, "keepalive_seconds": keepalive_seconds, "will": will, "login": login}
        self.feed(sent.connect(name.encode(), properties, **options))
        self.connack = self.next(CONNACK)
        self.present = bool(self.connack[0])
        return self.connack[1]

    def connect(self, name="", **options):
        assert self.try_connect(name, **options) == 0, self.reason
        return self

    def resume(self, name, **options):
        return self.connect(name, clean=False, **{"SessionExpiryInterval": 3600} | options)

    def try_subscribe(self, name, options=1, **values):
        self.feed(sent.subscribe(name.encode(), options, self._properties(values)))
        return self.next(SUBACK)[-1]

    def _properties(self, values):
        kind = PacketTypes.SUBSCRIBE if "SubscriptionIdentifier" in values else PacketTypes.PUBLISH
        return None if self.none is None else encoded(kind, **values) if values else b""

    def subscribe(self, name, options=1, **values):
        assert self.try_subscribe(name, options, **values) == options & 3
        return self

    def send(self, topic, payload=b"x", qos=1, *, retain=False, **values):
        self.last_id = self.last_id % 65_535 + 1
        self.feed(sent.publish(topic.encode(), payload, qos, self.last_id, self._properties(values), int(retain)))

    def publish(self, topic, *payloads, qos=1, **options):
        """Returns the code of the last answer."""
        for payload in payloads:
            self.send(topic, payload, qos, **options)
        answers = [self.next(PUBACK if qos == 1 else PUBREC) for _ in payloads]
        for one in answers if qos == 2 else ():
            self.feed(sent.ack(PUBREL, int.from_bytes(one[:2])))
            self.next(PUBCOMP)
        return answers[-1][2] if len(answers[-1]) > 2 else 0

    def disconnect(self, body=b""):
        self.feed(sent.packet(DISCONNECT << 4, body))

    def ended(self):
        """The code of the node's DISCONNECT."""
        code = self.next(DISCONNECT)[0]
        assert self.closed
        return code

    def got(self, seconds=0.5):
        """The payloads that have come, after a while."""
        self.world.run(seconds)
        self.last, self.messages = self.messages, []
        return [one.payload for one in self.last]
