"""`python -m dev.bench.mqtt_fleet`: the CPU time that absent sessions and idle shared subscriptions add to a message
on three local nodes, and that a returning device costs. Each figure is a ratio from one cluster.
"""

import argparse
import asyncio
from pathlib import Path

import uvloop

import quorumlog
from dev.bench.compare import FOLDER
from dev.bench.compare.clusters import QuorumlogMqtt, running
from dev.bench.compare.install import PEERS
from dev.bench.compare.job import HOST
from dev.bench.mqtt import QOS, Broker, consume, next_packet, publish
from quorumlog.chaos.sim.clients.mqtt import packets as client_packets

SETTLE_SECONDS = 6
"""Longer than the keeper, which leads the topic `mqtt`, waits with a checkpoint."""
OFFLINE_SESSIONS = 1000
SHARES = 500
SHARES_PER_SERVICE = 10
OWED = 1000, 900, 1100
"""How many messages wait for a returning device. The first return warms up, and lets the keeper finish matching."""
CONNACK_SESSION_PRESENT = b"\1\0"


async def cpu_of(broker, work):
    """The nodes' CPU seconds for some work, with what they do about it in the background."""
    await asyncio.sleep(SETTLE_SECONDS)
    began = broker.cpu_seconds()
    await work
    await asyncio.sleep(SETTLE_SECONDS)
    return broker.cpu_seconds() - began


async def message_cost(broker, count):
    """In microseconds. Half of the readings match `devices/#`, so that no backlog is a single range."""
    speaker = await broker.connect(1, b"speaker")
    topics = [b"%s/%d/heat" % (b"devices" if number % 2 else b"rooms", number % 200) for number in range(count)]
    await publish(speaker, topics[:1000])  # warms up
    return 1e6 * await cpu_of(broker, publish(speaker, topics)) / count


async def offline_sessions(broker, _, options):
    alone = await message_cost(broker, options.messages)
    for first in range(0, OFFLINE_SESSIONS, 100):
        names = [b"page-%d" % number for number in range(first, first + 100)]
        await asyncio.gather(*(broker.connect(0, name, b"devices/#", clean=False) for name in names))
        broker.drop_all()
    beside = await message_cost(broker, options.messages)
    report(f"a message beside {OFFLINE_SESSIONS} offline sessions, and beside none", beside, alone, "µs")


async def shared_subscriptions(broker, _, options):
    async def start(service):
        reader, writer = await broker.connect(service, b"service-%d" % service)
        for kind in range(SHARES_PER_SERVICE):
            share = b"$share/service-%d/fleet/+/kind-%d" % (service, kind)
            writer.write(client_packets.subscribe(share, QOS, properties=None))
            _, suback = await next_packet(reader)
            assert suback[-1] == QOS, "the subscription is not granted"

    alone = await message_cost(broker, options.messages)
    for first in range(0, SHARES // SHARES_PER_SERVICE, 10):
        await asyncio.gather(*map(start, range(first, first + 10)))
    beside = await message_cost(broker, options.messages)
    report(f"a message beside {SHARES} shared subscriptions, and beside none", beside, alone, "µs")


def fill_log(address, count):
    """Spread each device's messages evenly, in batches of the size that a busy node makes.

    Returns, for each number in OWED, how many offsets it has got: two messages may fall on one.
    """
    # The MQTT topic of each offset that a device is owed. The 300 shifts the devices' messages against each other.
    # In a short log it would push some past the end, so they wrap around.
    topic_at = {
        (number * count // owed + 300 * place) % count: b"owed/%d" % owed
        for place, owed in enumerate(OWED)
        for number in range(owed)
    }
    with quorumlog.connect(address) as client, client.producer(batch_size=8192) as producer:
        for offset in range(count):
            producer.send("mqtt", bytes(64), key=topic_at.get(offset, b"other/topic"))
    return {owed: list(topic_at.values()).count(b"owed/%d" % owed) for owed in OWED}


async def returns(broker, cluster, options):
    """For each number in OWED, one device on each node goes away, and returns to about that many messages."""

    async def come_back(node, owed):
        reader, writer = await asyncio.open_connection(HOST, broker.ports[node])
        broker.writers.append(writer)
        writer.write(client_packets.connect(b"device-%d-%d" % (owed, node), properties=None, clean=False))
        _, connack = await next_packet(reader)
        assert connack == CONNACK_SESSION_PRESENT, "the session is gone"
        await consume((reader, writer), counts[owed])

    async def come_back_on_all(owed):
        await asyncio.gather(*(come_back(node, owed) for node in range(3)))

    for owed in OWED:
        for node in range(3):
            await broker.connect(node, b"device-%d-%d" % (owed, node), b"owed/%d" % owed, clean=False)
    broker.drop_all()
    counts = fill_log(cluster.grpc_address, options.records)
    await asyncio.sleep(SETTLE_SECONDS)
    await come_back_on_all(OWED[0])
    idle = await cpu_of(broker, asyncio.sleep(0))
    # In milliseconds, for each of the three devices.
    fewer, more = [1000 * (await cpu_of(broker, come_back_on_all(owed)) - idle) / 3 for owed in OWED[1:]]
    report(f"a return with {OWED[2]} messages among {options.records}, and with {OWED[1]}", more, fewer, "ms")


def report(what, measured, base, unit):
    print(f"nodes' CPU for {what}: {measured:.0f} {unit} and {base:.0f} {unit}; ratio {measured / base:.2f}")


def main():
    figures = {"offline": offline_sessions, "shares": shared_subscriptions, "return": returns}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=figures)
    parser.add_argument("--messages", type=int, default=50_000)
    parser.add_argument("--records", type=int, default=1_000_000, help="in the log to which devices return")
    parser.add_argument("--data", type=Path, default=FOLDER, help="where the nodes store their data")
    options = parser.parse_args()
    options.data.mkdir(parents=True, exist_ok=True)
    for name in [options.only] if options.only else figures:
        with running(QuorumlogMqtt, PEERS, options.data) as cluster:
            uvloop.run(figures[name](Broker(cluster.ports, cluster.pids), cluster, options))


if __name__ == "__main__":
    main()
