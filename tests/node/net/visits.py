"""Clients of a node in this process that come once, and leave in good order, abruptly, or refused."""

import asyncio
import socket
import ssl
import struct
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import grpc

from quorumlog.chaos.sim.clients.amqp.client import publish_frames
from quorumlog.chaos.sim.clients.kafka import client as kafka
from quorumlog.chaos.sim.clients.mqtt import packets as mqtt
from quorumlog.node.listeners.amqp.codec import PROTOCOL_HEADER, Method, method_frame
from quorumlog.node.mqtt.packets import DISCONNECT
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import client_pb2_grpc, messaging_pb2, messaging_pb2_grpc
from tests.simulation.helpers.amqp_methods import NORMAL_CLOSE, basic_consume, basic_qos, queue_declare

QUEUE = "jobs"
"""A work queue, which the node must have."""
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)
_MQTT_5 = b""
_MQTT_3 = None
_MQTT_ACCEPTED = b"\x20\2\0\0"
_UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: here\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n"
)


@dataclass
class Site:
    """Where the clients go."""

    ports: dict[str, int]
    channel: grpc.aio.Channel | None = None
    tls: ssl.SSLContext | None = None

    @asynccontextmanager
    async def connect(self, listener):
        """Gives `exchange(data, until)`, which sends and then reads up to `until`, or to the end. Ends with a reset."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.ports[listener], ssl=self.tls)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)

        async def exchange(data, until=None):
            writer.write(data)
            await (reader.read() if until is None else reader.readuntil(until))

        try:
            yield exchange
        finally:
            writer.transport.abort()


async def mqtt_sensor(site):
    async with site.connect("mqtt") as exchange:
        await exchange(mqtt.connect(b"sensor", _MQTT_3, keepalive_seconds=600), _MQTT_ACCEPTED)
        await exchange(mqtt.publish(b"state", b"on", 1, 1, _MQTT_3) + mqtt.packet(DISCONNECT << 4))


async def mqtt_subscriber_with_a_will(site):
    async with site.connect("mqtt") as exchange:
        hello = mqtt.connect(b"", _MQTT_5, keepalive_seconds=600, will=mqtt.Will(b"gone", b"x"))
        filters = mqtt.subscribe(b"own/#", 1, _MQTT_5) + mqtt.subscribe(b"$share/all/shared", 1, _MQTT_5)
        await exchange(hello + filters + mqtt.publish(b"own/1", b"first", 1, 1, _MQTT_5), b"first")
        await exchange(mqtt.publish(b"shared", b"second", 1, 2, _MQTT_5), b"second")


async def mqtt_session_that_is_taken_over(site):
    hello = mqtt.connect(b"twin", _MQTT_3, clean=False)
    async with site.connect("mqtt") as first, site.connect("mqtt") as second:
        await first(hello, b"\x20\2")
        await second(hello, b"\x20\2")
        await first(b"")


async def mqtt_over_websocket(site):
    hello = mqtt.connect(b"page", _MQTT_3)
    binary_frame = bytes((0x82, 0x80 | len(hello))) + bytes(4) + hello  # masked with zeros
    async with site.connect("mqtt") as exchange:
        await exchange(_UPGRADE, b"\r\n\r\n")
        await exchange(binary_frame, _MQTT_ACCEPTED)


async def mqtt_refusals(site):
    for refused in (
        mqtt.connect(b"stranger", _MQTT_3, login=(b"nobody", b"wrong")),
        mqtt.connect(b"", _MQTT_5, will=mqtt.Will(b"$SYS/reserved", b"x")),
        mqtt.connect(b"", _MQTT_3) + mqtt.publish(b"$SYS/reserved", b"x", 1, 1, _MQTT_3),
    ):
        async with site.connect("mqtt") as exchange:
            await exchange(refused)


async def _amqp_log_in(exchange, login, answer):
    await exchange(PROTOCOL_HEADER, Method.CONNECTION_START.prefix)
    await exchange(method_frame(0, Method.CONNECTION_START_OK, b"", "PLAIN", login, b""), answer.prefix)


@asynccontextmanager
async def _amqp_channel(site):
    async with site.connect("amqp") as exchange:
        await _amqp_log_in(exchange, b"\0guest\0guest", Method.CONNECTION_TUNE)
        tune = method_frame(0, Method.CONNECTION_TUNE_OK, 0, 0, 0)
        await exchange(
            tune + method_frame(0, Method.CONNECTION_OPEN, "/", b"", False), Method.CONNECTION_OPEN_OK.prefix
        )
        await exchange(method_frame(1, Method.CHANNEL_OPEN, b""), Method.CHANNEL_OPEN_OK.prefix)
        yield exchange


async def amqp_publisher(site):
    async with _amqp_channel(site) as exchange:
        confirmed = method_frame(1, Method.CONFIRM_SELECT, True) + b"".join(publish_frames(b"job", QUEUE.encode()))
        await exchange(confirmed, Method.BASIC_ACK.prefix)
        await exchange(method_frame(0, Method.CONNECTION_CLOSE, *NORMAL_CLOSE))


async def amqp_consumers(site):
    queues = {
        "": queue_declare("", durable=False, exclusive=True, auto_delete=False),
        "kept": queue_declare("kept", durable=True, exclusive=False, auto_delete=False),
        "log": queue_declare(
            "log", durable=True, exclusive=False, auto_delete=False, arguments={"x-queue-type": "stream"}
        ),
    }
    async with _amqp_channel(site) as exchange:
        for name, declare in queues.items():
            commands = basic_qos(5), declare, basic_consume(name, b"")
            await exchange(b"".join(method_frame(1, *one) for one in commands), Method.BASIC_CONSUME_OK.prefix)
        await exchange(b"".join(publish_frames(b"unacknowledged", b"kept")), b"unacknowledged")


async def amqp_refusals(site):
    async with _amqp_channel(site) as exchange:
        await exchange(method_frame(1, *basic_consume("missing", b"")), Method.CHANNEL_CLOSE.prefix)
    async with site.connect("amqp") as exchange:
        await _amqp_log_in(exchange, b"\0nobody\0wrong", Method.CONNECTION_CLOSE)


async def kafka_producer_and_waiting_consumer(site):
    produce = kafka.request("Produce", 9, **kafka.produce_request(QUEUE, 0, kafka.encode_batch([b"record"], 1)))
    topics = [{"topic": QUEUE, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1 << 20}]}]
    fetch = kafka.request("Fetch", 12, topics=topics, max_bytes=1 << 20, min_bytes=1 << 19, max_wait_ms=600_000)
    async with site.connect("kafka") as exchange:
        await exchange(produce + fetch, QUEUE.encode())


async def kafka_refusals(site):
    handshake = kafka.request("SaslHandshake", 1, mechanism="PLAIN")
    async with site.connect("kafka") as exchange:
        await exchange(handshake + kafka.request("SaslAuthenticate", 1, auth_bytes=b"\0nobody\0wrong"))
    async with site.connect("kafka") as exchange:
        await exchange(handshake, b"PLAIN")


async def probes(site):
    for listener in "mqtt", "amqp", "kafka":
        async with site.connect(listener):
            pass


async def grpc_streams(site):
    work = pb.WorkRequest(open={"source": {"queue": QUEUE}, "worker_id": 1}, credit=1)
    subscribe = pb.SubscribeRequest(open={"partitions": [{"topic": QUEUE, "max_bytes": 100}], "credit_bytes": 100})
    for method, first in (
        (client_pb2_grpc.QueuesStub(site.channel).Work, work),
        (client_pb2_grpc.LogStub(site.channel).Subscribe, subscribe),
        (
            client_pb2_grpc.GroupsStub(site.channel).GroupSession,
            pb.GroupRequest(join={"group": "g", "topics": [QUEUE]}),
        ),
        (messaging_pb2_grpc.MessagingServiceStub(site.channel).Consume, messaging_pb2.ConsumeRequest(topic=QUEUE)),
        (messaging_pb2_grpc.MessagingServiceStub(site.channel).Consume, messaging_pb2.ConsumeRequest(topic="missing")),
    ):
        call = method()
        await call.write(first)
        with suppress(grpc.aio.AioRpcError):
            await call.read()
        call.cancel()


OVER_TCP = (
    mqtt_sensor,
    mqtt_subscriber_with_a_will,
    mqtt_session_that_is_taken_over,
    mqtt_over_websocket,
    mqtt_refusals,
    amqp_publisher,
    amqp_consumers,
    amqp_refusals,
    kafka_producer_and_waiting_consumer,
    kafka_refusals,
    probes,
)
