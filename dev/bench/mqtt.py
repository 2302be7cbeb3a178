"""`python -m dev.bench.mqtt`: what MQTT costs three local nodes, beside RabbitMQ's plugin on quorum queues, and how
they take a fleet that reconnects at once. The first run installs RabbitMQ, as `make compare` does.
"""

import argparse
import asyncio
import multiprocessing
import os
import resource
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import uvloop

import quorumlog
from dev.bench.compare import FOLDER
from dev.bench.compare.clusters import QuorumlogMqtt, RabbitMQMqtt, running
from dev.bench.compare.install import PEERS, install
from dev.bench.compare.job import HOST
from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.node.mqtt.packets import PUBACK, PUBLISH, SUBACK

QOS = 1
PACKET_ID_MAX = 65_535
STORM_SECONDS = 60
"""How long the devices get to connect."""
WINDOW = 100
"""How many messages a publisher sends ahead of their PUBACKs."""
PRICED_DEVICES = 300
"""How many devices connect while `prices` measures the CPU time."""
PRICED_AT_ONCE = 30
"""RabbitMQ makes a Raft group for each device, so a whole fleet would take it many minutes."""


class Broker:
    """A cluster, ours or RabbitMQ's: its nodes' MQTT ports and process ids. Clients speak MQTT 3.1.1 to it."""

    def __init__(self, ports, pids=()):
        self.ports = ports
        self.pids = pids
        self.writers = []
        """The connections that `drop_all` will abort."""

    def cpu_seconds(self):
        fields = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in self.pids)
        # After the command's name, fields 11 and 12 are the user and system time, in clock ticks.
        return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")

    def memory_bytes(self):
        """The resident memory of all nodes."""
        pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self.pids)
        return pages * resource.getpagesize()

    async def connect(self, node, name, topic=None, *, clean=True):
        """Connect as client `name`, trying until it works, and subscribe to `topic`, if given.

        Returns (reader, writer), once any subscription is granted, and a resumed session has had a message.
        """
        while True:
            writer = None
            with suppress(OSError, EOFError):
                reader, writer = await asyncio.open_connection(HOST, self.ports[node % len(self.ports)])
                self.writers.append(writer)
                will = client_packets.Will(b"gone/" + name, b"x")
                writer.write(client_packets.connect(name, properties=None, clean=clean, will=will))
                _, (session_present, refusal_code) = await next_packet(reader)
                if not refusal_code:
                    writer.write(client_packets.subscribe(topic, QOS, properties=None) if topic else b"")
                    awaited = {SUBACK} if topic else set()
                    if session_present:
                        awaited = {SUBACK, PUBLISH}
                    while awaited:
                        first_byte, _ = await next_packet(reader)
                        awaited.discard(first_byte >> 4)  # the packet's type
                    return reader, writer
            if writer is not None:
                writer.transport.abort()
            await asyncio.sleep(1)

    async def connect_devices(self, numbers, turn=0):
        """Connect a device for each number, and return how many got in. Each `turn` moves them to the next node."""
        joins = []
        for one in numbers:
            joins.append(asyncio.create_task(self.connect(one + turn, b"d%d" % one, b"commands/%d" % one, clean=False)))
            if not one % 100:
                await asyncio.sleep(0)  # or no device sends its CONNECT until all have a socket
        done, _ = await asyncio.wait(joins, timeout=STORM_SECONDS)
        return len([one.result() for one in done])

    def drop_all(self):
        while self.writers:
            self.writers.pop().transport.abort()


async def next_packet(reader):
    """Return a packet's first byte and its body. All are under 128 bytes here, so the length is a single byte."""
    first, size_bytes = await reader.readexactly(2)
    return first, await reader.readexactly(size_bytes)


async def publish(stream, topics):
    """Send a message to each of `topics`, and wait for all PUBACKs."""
    reader, writer = stream
    for number, topic in enumerate(topics):
        writer.write(client_packets.publish(topic, bytes(64), QOS, number % PACKET_ID_MAX + 1, properties=None))
        if number >= WINDOW:
            await next_packet(reader)
    for _ in topics[:WINDOW]:
        await next_packet(reader)


async def consume(stream, count):
    """Receive and acknowledge so many messages."""
    reader, writer = stream
    for _ in range(count):
        message = client_packets.received(*await next_packet(reader), has_properties=False)
        writer.write(client_packets.ack(PUBACK, message.packet_id))


async def prices(broker, messages):
    """The nodes' CPU time for one connect and for one message, in milliseconds."""
    listener = await broker.connect(0, b"listener", b"load", clean=False)
    speaker = await broker.connect(1, b"speaker")
    await broker.connect(2, b"third")  # so that each node has a client
    await asyncio.gather(publish(speaker, [b"load"] * 1000), consume(listener, 1000))  # warms up
    began = broker.cpu_seconds()
    await asyncio.gather(publish(speaker, [b"load"] * messages), consume(listener, messages))
    between = broker.cpu_seconds()
    devices = 0
    # Negative numbers keep these devices apart from those of the storm.
    for first in range(-PRICED_DEVICES, 0, PRICED_AT_ONCE):
        devices += await broker.connect_devices(range(first, first + PRICED_AT_ONCE))
    ended = broker.cpu_seconds()
    broker.drop_all()
    return {
        "a persistent connect and subscribe": 1000 * (ended - between) / devices,
        "a pipelined message with QoS 1": 1000 * (between - began) / messages,
    }


def keep_timing(action, longest):
    """Repeat an action for ever, and keep its longest time in the shared value `longest`, in seconds."""
    while True:
        began = time.monotonic()
        action()
        longest.value = max(longest.value, time.monotonic() - began)
        time.sleep(0.05)


def talk_mqtt(ports, longest):
    """From one client to another, on different nodes."""

    async def talk():
        await publish(speaker, [b"talk"])
        await consume(listener, 1)

    broker = Broker(ports)
    run = asyncio.Runner().run
    listener = run(broker.connect(0, b"ear", b"talk", clean=False))
    speaker = run(broker.connect(1, b"mouth"))
    keep_timing(lambda: run(talk()), longest)


def talk_grpc(address, longest):
    """A record for a partition on each node."""

    def talk():
        for one in [producer.send("other", b"x", partition=number) for number in range(3)]:
            one.result()

    with quorumlog.connect(address) as client, client.producer() as producer:
        talk()
        keep_timing(talk, longest)


@contextmanager
def bystanders(cluster):
    """Run other clients of MQTT and gRPC meanwhile, and yield their longest waits.

    They have processes of their own, because the fleet keeps this one busy.
    """
    context = multiprocessing.get_context("spawn")
    waits = {"MQTT": context.Value("d"), "gRPC": context.Value("d")}
    processes = [
        context.Process(target=talk_mqtt, args=(cluster.ports, waits["MQTT"]), daemon=True),
        context.Process(target=talk_grpc, args=(cluster.grpc_address, waits["gRPC"]), daemon=True),
    ]
    for one in processes:
        one.start()
    # Wait until each has been timed once.
    while not all(one.value for one in waits.values()) and all(one.is_alive() for one in processes):
        time.sleep(0.1)
    yield waits
    for one in processes:
        assert one.is_alive(), "a bystander has failed"
        one.terminate()


async def storm(broker, devices):
    """The fleet connects, loses its connections, and returns to other nodes, where a command waits for each device."""
    before_bytes = broker.memory_bytes()
    began = time.monotonic()
    count = await broker.connect_devices(range(devices))
    print(f"{count} of {devices} devices connect in {time.monotonic() - began:.1f} s")
    size_bytes = (broker.memory_bytes() - before_bytes) / devices
    print(f"memory for a connection, with its session on all nodes: {size_bytes / 1000:.1f} kB")
    broker.drop_all()
    await publish(await broker.connect(2, b"office"), [b"commands/%d" % number for number in range(devices)])
    began = time.monotonic()
    count = await broker.connect_devices(range(devices), turn=1)
    print(f"{count} of {devices} devices return and get their command in {time.monotonic() - began:.1f} s")
    # The bystanders are also timed while the nodes deal with the return, and with a second loss.
    await asyncio.sleep(2)
    broker.drop_all()
    await asyncio.sleep(3)


def terms(client):
    """By (topic, partition), the highest term of its replicas. Each election raises it."""
    replicas = [one for node in client.cluster.status().nodes for one in node.replicas]
    return {(one.topic, one.partition): one.leader_epoch for one in sorted(replicas, key=lambda one: one.leader_epoch)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=10_000)
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--alone", action="store_true", help="without RabbitMQ")
    parser.add_argument("--peers", type=Path, default=PEERS, help="where to install; or $PEERS")
    parser.add_argument("--data", type=Path, default=FOLDER, help="where the nodes store their data")
    options = parser.parse_args()
    options.data.mkdir(parents=True, exist_ok=True)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # each device needs a socket
    with running(QuorumlogMqtt, options.peers, options.data) as ours, quorumlog.connect(ours.grpc_address) as client:
        client.topics.create("other", partitions=3)
        broker = Broker(ours.ports, ours.pids)
        our_prices = uvloop.run(prices(broker, options.messages))
        with bystanders(ours) as waits:
            before = terms(client)
            uvloop.run(storm(broker, options.devices))
        after = terms(client)
        print(f"elections meanwhile, in {len(before)} Raft groups: {sum(after[one] - before[one] for one in before)}")
        for name, longest in waits.items():
            print(f"longest wait of other {name} clients: {longest.value:.2f} s")
    their_prices = {}
    if not options.alone:
        install("rabbitmq", options.peers.absolute())
        with running(RabbitMQMqtt, options.peers, options.data) as theirs:
            their_prices = uvloop.run(prices(Broker(theirs.ports, theirs.pids), options.messages))
    for name, ms in our_prices.items():
        their_ms = their_prices.get(name)
        beside = f"; RabbitMQ {their_ms:.2f} ms; ratio {ms / their_ms:.2f}" if their_ms else ""
        print(f"nodes' CPU for {name}: {ms:.2f} ms{beside}")


if __name__ == "__main__":
    main()
