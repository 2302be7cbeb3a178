"""An AMQP client that a test drives step by step. It is the `Link` of a real connection, and decodes with pamqp."""

from pamqp import frame as their_frame

from quorumlog.chaos.sim.clients.amqp.client import publish_frames
from quorumlog.node.broker.core.resources.request_memory import MemoryAccount
from quorumlog.node.listeners.amqp.codec import PROTOCOL_HEADER, Method, method_frame
from quorumlog.proto.amqp_fields import encode_table


class AmqpClient:
    listener, principal, writable, throttled, reading, closed = "amqp", None, True, False, True, False

    def __init__(self, world, node, host="127.0.0.1"):
        self.world, self.node, self.broker, self.host, self.account = world, node, node.broker, host, MemoryAccount()
        self.methods, self.deliveries, self.confirmed, self.warnings, self.heartbeats = [], [], set(), [], 0
        self.connection = node.accept(self.listener, self)

    def write(self, data, split=None):
        while data and not self.closed:
            size, _, one = their_frame.unmarshal(data)
            data = data[size:]
            if one.name in ("Basic.Deliver", "Basic.GetOk"):
                self.deliveries.append([one.delivery_tag, one.redelivered, b""])
            elif one.name == "ContentBody":
                self.deliveries[-1][2] += one.value
            elif one.name == "Basic.Ack":
                assert one.delivery_tag not in self.confirmed
                self.confirmed.update(range(1 if one.multiple else one.delivery_tag, one.delivery_tag + 1))
            elif one.name == "Heartbeat":
                self.heartbeats += 1
            elif one.name != "ContentHeader":
                self.methods.append(one)

    def set_reading(self, reading):
        self.reading = reading

    def call_later(self, seconds, action):
        return self.broker.timers.at(self.broker.clock.now() + seconds, action).cancel

    def warn(self, message):
        self.warnings.append(message)

    def close(self, reason=None):
        if not self.closed:
            self.closed = True
            self.warn(reason)
            self.call_later(0, self.connection.on_closed)

    def feed(self, *frames):
        self.connection.on_data(b"".join(frames))
        self.node.pump()

    def send(self, method, *arguments):
        self.feed(method_frame(int(method.ids[0] != 10), method, *arguments))

    def next(self):
        self.world.run_until(lambda: bool(self.methods), 45, "no answer")
        return self.methods.pop(0)

    def call(self, method, *arguments):
        self.send(method, *arguments)
        return self.next()

    def log_in(self):
        self.feed(PROTOCOL_HEADER)
        self.next()
        properties = encode_table({"capabilities": {"connection.blocked": True, "consumer_cancel_notify": True}})
        return self.call(Method.CONNECTION_START_OK, properties, "PLAIN", b"\0guest\0guest", b"")

    def open(self, heartbeat=0):
        self.log_in()
        self.send(Method.CONNECTION_TUNE_OK, 0, 0, heartbeat)
        self.call(Method.CONNECTION_OPEN, "/", b"", False)
        assert self.call(Method.CHANNEL_OPEN, b"").name == "Channel.OpenOk"
        return self

    def declare(self, name="t", *, passive=False, exclusive=False, auto_delete=False, arguments=None):
        flags = passive, True, exclusive, auto_delete, False
        return self.call(Method.QUEUE_DECLARE, name, *flags, encode_table(arguments or {}))

    def consume(self, name="t", prefetch=0, arguments=None):
        self.call(Method.BASIC_QOS, 0, prefetch, False)
        table = encode_table(arguments or {})
        reply = self.call(Method.BASIC_CONSUME, name, b"", False, False, False, False, table)
        assert reply.name == "Basic.ConsumeOk"
        return reply

    def publish(self, *bodies, **options):
        self.feed(*(one for body in bodies for one in publish_frames(body, **options)))

    def bodies(self, count):
        self.world.run_until(lambda: len(self.deliveries) >= count, 45, "too few deliveries")
        return [body for _, _, body in self.deliveries]
