"""`python -m tests.bench.mqtt`: what MQTT costs the nodes, and how they take a fleet that reconnects at once.

It starts three local nodes. For a comparison, start another broker on this machine, and name its ports and processes.
"""

import argparse
import asyncio
import multiprocessing
import os
import resource
import time
from contextlib import suppress
from pathlib import Path

import quorumlog
from quorumlog.chaos.sim.clients.mqtt import packets as sent
from quorumlog.node.mqtt.packets import PUBACK, PUBLISH, SUBACK
from tests.harness.cluster import Cluster

STORM_SECONDS = 180
WINDOW = 100


class Broker:
    def __init__(self, addresses, pids):
        self.addresses, self.pids, self.writers = [one.rsplit(":", 1) for one in addresses], pids, []

    def cpu_seconds(self):
        fields = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in self.pids)
        return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")

    def memory_bytes(self):
        pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self.pids)
        return pages * resource.getpagesize()

    async def connect(self, node, name, topic=None, *, clean=True):
        """Returns the stream, once any subscription is granted, and a resumed session has had a message."""
        while True:
            writer = None
            with suppress(OSError, EOFError):
                reader, writer = await asyncio.open_connection(*self.addresses[node % len(self.addresses)])
                self.writers.append(writer)
                writer.write(sent.connect(name, None, clean=clean, will=sent.Will(b"gone/" + name, b"x")))
                present, code = (await next_packet(reader))[1]
                if not code:
                    writer.write(sent.subscribe(topic, 1, None) if topic else b"")
                    awaited = {SUBACK, PUBLISH} if present else {SUBACK} if topic else set()
                    while awaited:
                        awaited.discard((await next_packet(reader))[0] >> 4)
                    return reader, writer
            if writer is not None:
                writer.transport.abort()
            await asyncio.sleep(1)


async def next_packet(reader):
    first, size_bytes = await reader.readexactly(2)
    return first, await reader.readexactly(size_bytes)


async def publish(stream, topics):
    reader, writer = stream
    for number, topic in enumerate(topics):
        writer.write(sent.publish(topic, bytes(64), 1, number % 65_535 + 1, None))
        if number >= WINDOW:
            await next_packet(reader)
    for _ in topics[:WINDOW]:
        await next_packet(reader)


async def consume(stream, count):
    for _ in range(count):
        message = sent.received(*await next_packet(stream[0]), has_properties=False)
        stream[1].write(sent.ack(PUBACK, message.packet_id))


def talk(addresses, longest):
    """Two other clients, on different nodes."""

    async def run(broker):
        listener, speaker = await broker.connect(0, b"ear", b"talk"), await broker.connect(1, b"mouth")
        while True:
            began = time.monotonic()
            await asyncio.gather(publish(speaker, [b"talk"]), consume(listener, 1))
            longest.value = max(longest.value, time.monotonic() - began)
            await asyncio.sleep(0.02)

    asyncio.run(run(Broker(addresses, [])))


async def measure(broker, devices, messages):
    async def fleet(turn):
        names = (b"%d" % number for number in range(devices))
        joins = (broker.connect(int(one) + turn, b"d" + one, b"commands/" + one, clean=False) for one in names)
        return len((await asyncio.wait(map(asyncio.create_task, joins), timeout=STORM_SECONDS))[0])

    listener, speaker = await broker.connect(0, b"listener", b"load"), await broker.connect(1, b"speaker")
    office, found = await broker.connect(2, b"office"), {}
    broker.writers, kept = [], broker.writers
    began = broker.cpu_seconds()
    await asyncio.gather(publish(speaker, [b"load"] * messages), consume(listener, messages))
    found["CPU ms for a pipelined message with QoS 1"] = 1000 * (broker.cpu_seconds() - began) / messages
    began, before_bytes = broker.cpu_seconds(), broker.memory_bytes()
    found["devices that connect"] = await fleet(0)
    found["CPU ms for a persistent connect and subscribe"] = 1000 * (broker.cpu_seconds() - began) / devices
    found["kB for a connection, with its session on all nodes"] = (
        (broker.memory_bytes() - before_bytes) / devices / 1000
    )
    context = multiprocessing.get_context("spawn")  # the fleet keeps this process busy for seconds
    longest, addresses = context.Value("d"), [":".join(one) for one in broker.addresses]
    (talking := context.Process(target=talk, args=(addresses, longest), daemon=True)).start()
    while not longest.value:  # noqa: ASYNC110 # set by the other process
        await asyncio.sleep(0.1)
    for writer in broker.writers:
        writer.transport.abort()
    await publish(office, [b"commands/%d" % number for number in range(devices)])
    began = time.monotonic()
    found["devices that return and get their command"] = await fleet(1)
    found["seconds for that"] = time.monotonic() - began
    await asyncio.sleep(2)
    found["longest wait of other clients, in seconds"] = longest.value
    talking.terminate()
    for writer in kept + broker.writers:
        writer.transport.abort()
    return found


def terms(cluster):
    with quorumlog.connect(cluster.bootstrap) as client:
        return max(
            one.leader_epoch for node in client.cluster.status().nodes for one in node.replicas if one.topic == "mqtt"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--devices", type=int, default=10_000)
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--other-ports", type=int, nargs="+", help="of another broker on 127.0.0.1")
    parser.add_argument("--other-pids", type=int, nargs="+", default=[])
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with Cluster() as cluster:
        broker = Broker(cluster.mqtt_addresses, [node.pid for node in cluster.processes])
        ours = asyncio.run(measure(broker, options.devices, options.messages))
        print(f"term of the topic mqtt, which is 1 without a further election: {terms(cluster)}")
    theirs = {}
    if options.other_ports:
        other = Broker([f"127.0.0.1:{port}" for port in options.other_ports], options.other_pids)
        theirs = asyncio.run(measure(other, options.devices, options.messages))
    for name, value in ours.items():
        print(f"{name}: {value:.5g}" + (f", against {theirs[name]:.5g}" if theirs else ""))


if __name__ == "__main__":
    main()
