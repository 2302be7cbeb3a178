"""An MQTT client that a test drives step by step, under virtual time.

It takes the place of the socket: it is the `Link` of a real connection of the node. Keyword arguments such as
`ReceiveMaximum` are properties of MQTT 5, under the names that paho gives them.
"""

from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.node.broker.core.resources.request_memory import MemoryAccount
from quorumlog.node.mqtt.flights import PACKET_IDS
from quorumlog.node.mqtt.packets import CONNACK, DISCONNECT, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, QOS_MASK, SUBACK
from quorumlog.node.mqtt.wire import Reason, read_varint, varint


def encode_properties(kind=PacketTypes.PUBLISH, **values):
    """The properties for a packet of type `kind`, without the length prefix."""
    properties = Properties(kind)
    for name, value in values.items():
        setattr(properties, name, value)
    packed = properties.pack()
    _, start = read_varint(packed, 0)
    return packed[start:]


def decode_properties(data, kind=PacketTypes.PUBLISH):
    """The reverse of `encode_properties`: a dict by name."""
    properties, _ = Properties(kind).unpack(varint(len(data)) + data)
    return properties.json()


class MqttClient:
    """Speaks MQTT 5, or 3.1.1 with any other `version`. `user` is the name in its certificate.

    With `acks`, it acknowledges the messages that it gets. `connect`, `resume` and `subscribe` assert success and
    return the client, so that calls can be chained.
    """

    def __init__(self, node, *, version=5, user=None, host="127.0.0.1", acks=True):
        self.node = node
        self.world = node.world
        self.broker = node.broker  # the one that it has connected to; a restart gives the node a new one
        self.acks = acks
        self.has_properties = version == 5
        self.last_packet_id = 0

        # What the node has sent.
        self.messages = []  # the PUBLISH packets since the last `take_payloads`
        self.last_taken = []  # those that the last `take_payloads` took
        self.packets = []  # (type, body) of the others, until `next` takes them
        self.connack = None  # the body of CONNACK
        self.session_present = None

        # What `Link` requires.
        self.listener = "mqtt"
        self.host = host
        self.principal = user
        self.account = MemoryAccount()
        self.writable = True  # a test clears it to play a client that does not read
        self.throttled = False

        # What the node has done with the link.
        self.reading = True
        self.early_tcp_acks = 0
        self.closed = False
        self.close_reason = None

        self.connection = node.accept(self.listener, self)

    # The methods of `Link`, which the node calls.

    def write(self, data, split=None):
        while data and not self.closed:
            size, start = read_varint(data, 1)
            first_byte = data[0]
            kind = first_byte >> 4
            body = data[start : start + size]
            data = data[start + size :]
            if kind == PUBLISH:
                message = client_packets.received(first_byte, body, has_properties=self.has_properties)
                self.messages.append(message)
                if self.acks and message.qos:
                    self._send_soon(client_packets.ack(PUBACK if message.qos == 1 else PUBREC, message.packet_id))
            elif kind == PUBREL and self.acks:
                self._send_soon(client_packets.ack(PUBCOMP, int.from_bytes(body)))
            else:
                self.packets.append((kind, body))

    def acknowledge(self):
        self.early_tcp_acks += 1

    def set_reading(self, reading):
        self.reading = reading

    def call_later(self, seconds, action):
        return self.broker.timers.at(self.broker.clock.now() + seconds, action).cancel

    def warn(self, message):
        pass

    def close(self, reason=None):
        if not self.closed:
            self.closed = True
            self.close_reason = reason
            self.call_later(0, self.connection.on_closed)

    def _send_soon(self, data):
        self.call_later(0.001, lambda: self.closed or self.connection.on_data(data))

    # What a test calls.

    def feed(self, *packets):
        """Hand these bytes to the node, all at once."""
        self.connection.on_data(b"".join(packets))
        self.node.pump()

    def drop(self):
        """Break the connection, without DISCONNECT."""
        self.close()
        self.node.pump()

    def next(self, kind):
        """Wait for the next packet other than PUBLISH, which must be of type `kind`, and return its body."""
        self.world.run_until(lambda: bool(self.packets), 45, f"no packet of type {kind}")
        assert self.packets[0][0] == kind, self.packets
        _, body = self.packets.pop(0)
        return body

    def try_connect(self, name, *, clean=True, keepalive_seconds=0, will=None, login=(), **properties):
        """Returns the code of CONNACK. `name` is the client id; if it is empty, the node chooses one."""
        encoded = encode_properties(PacketTypes.CONNECT, **properties) if self.has_properties else None
        options = {"clean": clean, "keepalive_seconds": keepalive_seconds, "will": will, "login": login}
        self.feed(client_packets.connect(name.encode(), encoded, **options))
        self.connack = self.next(CONNACK)
        flags, code = self.connack[:2]
        self.session_present = bool(flags)
        return code

    def connect(self, name="", **options):
        assert self.try_connect(name, **options) == Reason.SUCCESS, self.close_reason
        return self

    def resume(self, name, **options):
        """Connect to the persistent session `name`, which is begun if there is none."""
        return self.connect(name, clean=False, **{"SessionExpiryInterval": 3600} | options)

    def try_subscribe(self, name, options=1, **properties):
        """Returns the code of SUBACK: the granted QoS, or a refusal. `options` is the QoS, plus flags like NO_LOCAL."""
        self.feed(client_packets.subscribe(name.encode(), options, self._encode(properties)))
        return self.next(SUBACK)[-1]

    def _encode(self, properties):
        """The properties of SUBSCRIBE or PUBLISH, as `client_packets` takes them."""
        if not self.has_properties:
            return None
        if not properties:
            return b""
        kind = PacketTypes.SUBSCRIBE if "SubscriptionIdentifier" in properties else PacketTypes.PUBLISH
        return encode_properties(kind, **properties)

    def subscribe(self, name, options=1, **properties):
        assert self.try_subscribe(name, options, **properties) == options & QOS_MASK
        return self

    def send(self, topic, payload=b"x", qos=1, *, retain=False, **properties):
        """Send PUBLISH, without waiting for an answer."""
        self.last_packet_id = self.last_packet_id % PACKET_IDS + 1
        flags = client_packets.RETAIN if retain else 0
        encoded = self._encode(properties)
        self.feed(client_packets.publish(topic.encode(), payload, qos, self.last_packet_id, encoded, flags))

    def publish(self, topic, *payloads, qos=1, **options):
        """Send a message for each payload, and finish all exchanges. Returns the code of the last PUBACK or PUBREC."""
        for payload in payloads:
            self.send(topic, payload, qos, **options)
        # An answer is two bytes of packet id, and then a code, which may be left out on success.
        answers = [self.next(PUBACK if qos == 1 else PUBREC) for _ in payloads]
        if qos == 2:
            for answer in answers:
                self.feed(client_packets.ack(PUBREL, int.from_bytes(answer[:2])))
                self.next(PUBCOMP)
        return answers[-1][2] if len(answers[-1]) > 2 else Reason.SUCCESS

    def disconnect(self, body=b""):
        self.feed(client_packets.packet(DISCONNECT << 4, body))

    def ended(self):
        """Wait until the node sends DISCONNECT and closes the connection. Returns the code of that DISCONNECT."""
        code = self.next(DISCONNECT)[0]
        assert self.closed
        return code

    def take_payloads(self, seconds=0.5):
        """Run for `seconds`, move the messages that have come to `last_taken`, and return their payloads."""
        self.world.run(seconds)
        self.last_taken = self.messages
        self.messages = []
        return [one.payload for one in self.last_taken]

    def connack_properties(self):
        # They follow the flags, the code and their own length, which takes one byte here.
        return decode_properties(self.connack[3:], PacketTypes.CONNACK)


def publish_packet(topic, payload, *, qos=1, packet_id=1, properties=b"", flags=0):
    """A PUBLISH for `feed`, which need not be valid. With `properties=None` it is one of MQTT 3."""
    return client_packets.publish(topic, payload, qos, packet_id, properties, flags)


def disconnect_body(*, session_expiry_seconds):
    """The body of a normal DISCONNECT that changes the session's expiry."""
    properties = encode_properties(PacketTypes.DISCONNECT, SessionExpiryInterval=session_expiry_seconds)
    return bytes([Reason.SUCCESS]) + varint(len(properties)) + properties
