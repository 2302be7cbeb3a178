"""Helpers for pika. Each new connection goes to the next node."""

import contextlib
import itertools
import time
import uuid

import pika
from pika import BasicProperties as Props
from pika import exceptions as errors

PATIENCE = 30.0  # for what must happen
QUIET = 0.05  # for what must not


class Site:
    """The broker under test, and what one case has made on it."""

    def __init__(self, addresses):
        self._addresses = itertools.cycle(addresses)
        self.prefix = "case-" + uuid.uuid4().hex[:10]
        self.queues, self.exchanges, self.connections = [], [], []

    @classmethod
    def of(cls, cluster):
        return cls([("127.0.0.1", int(address.split(":")[1])) for address in cluster.amqp_addresses])

    def address(self):
        return next(self._addresses)

    def url(self):
        host, port = self.address()
        return f"amqp://guest:guest@{host}:{port}/"

    def connect(self, **options):
        self.connections.append(pika.BlockingConnection(pika.ConnectionParameters(*self.address(), **options)))
        return self.connections[-1]

    def channel(self, confirm=True):
        channel = self.connect().channel()
        if confirm:
            channel.confirm_delivery()
        return channel

    def name(self, of):
        of.append(f"{self.prefix}-{len(self.queues) + len(self.exchanges)}")
        return of[-1]

    def queue(self, channel, arguments=None):
        return channel.queue_declare(self.name(self.queues), durable=True, arguments=arguments).method.queue

    def exchange(self, channel, kind, **options):
        name = self.name(self.exchanges)
        channel.exchange_declare(name, kind, **options)
        return name

    def clean(self):
        for connection in self.connections:
            with contextlib.suppress(Exception):
                connection.close()
            assert connection.is_closed
        with contextlib.suppress(Exception), self.connect() as connection:
            channel = connection.channel()
            for name in self.queues:
                channel.queue_delete(name)
            for name in self.exchanges:
                channel.exchange_delete(name)


def pump(channel, done, what):
    """Serve the connection until `done()`."""
    deadline = time.monotonic() + PATIENCE
    while not done():
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {PATIENCE:.0f} s in vain for {what}")
        channel.connection.process_data_events(0.02)


def listen(channel, queue, **options):
    """A list that fills with (method, properties, body) while the connection is served."""
    got = []
    channel.basic_consume(queue, lambda _, *message: got.append(message), **options)
    return got


def exactly(channel, got, count):
    pump(channel, lambda: len(got) >= count, f"{count} deliveries")
    channel.connection.sleep(QUIET)
    assert len(got) == count
    return [body for _, _, body in got]


def take(channel, queue, auto_ack=True):
    found = []

    def ask():
        found[:] = channel.basic_get(queue, auto_ack=auto_ack)
        return found[0] is not None

    pump(channel, ask, f"a message in {queue}")
    return found


def holds(channel, queue, bodies):
    """The queue gives these, in this order, and then nothing."""
    assert [take(channel, queue)[2] for _ in bodies] == bodies
    assert channel.basic_get(queue, auto_ack=True)[2] is None


def counts(channel, queue, ready):
    pump(channel, lambda: channel.queue_declare(queue, passive=True).method.message_count == ready, f"{ready} ready")


def send(channel, queue, *bodies, **properties):
    for body in bodies:
        channel.basic_publish("", queue, body, Props(delivery_mode=2, **properties))


def numbers(count, first=0):
    return [b"%d" % number for number in range(first, count)]


def private(channel):
    return channel.queue_declare("", exclusive=True).method.queue


def refused(connection, code, deed):
    """`deed(channel)` ends a new channel with this code."""
    channel = connection.channel()
    reasons = []
    channel._impl.add_on_close_callback(lambda _, reason: reasons.append(reason))
    with contextlib.suppress(errors.ChannelClosedByBroker, errors.ChannelWrongStateError):
        deed(channel)
        channel.basic_qos(prefetch_count=1)
    with contextlib.suppress(errors.ChannelClosedByBroker):  # pika raises it once more
        connection.process_data_events()
    assert [reason.reply_code for reason in reasons] == [code]


def vanishes(connection, declare):
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        try:
            with connection.channel() as channel:
                declare(channel)
        except errors.ChannelClosedByBroker as error:
            if error.reply_code == 404:
                return
        time.sleep(0.6)
    raise AssertionError("it is still there")
