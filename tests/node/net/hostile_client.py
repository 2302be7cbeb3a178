"""Tries to make a node of these tests use memory, and comes back whenever it is hung up on.

Arguments: the node's client, peer and HTTP port on loopback. Each line of its input names seconds and attacks, which it
makes at the same time, and is answered by one line. The node has to lead the topics that `prepare` fills.
"""

import asyncio
import gzip
import random
import resource
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from google.protobuf.message import Message

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import encode_columns, header_for, seal
from quorumlog.proto.client_pb2_grpc import LogStub
from quorumlog.proto.compression import deflate
from tests.harness import http2
from tests.harness.http2 import connected, dialled, frame, framed

LOG, GROUPS, PEER = "/quorumlog.v1.Log/", "/quorumlog.v1.Groups/", "/quorumlog.peer.v1.Peer/"
TOPICS = ("old", "dense", "flooded")
LARGE = (8 << 20) - 1000
"""Just what a node with 512 MiB takes as one request."""
MANY = 16_000
"""The same, in items."""
NOISE = random.Random(0).randbytes(1_000_000)
EMPTY_VALUE, EMPTY_SECOND_FIELD = b"\x0a\0", b"\x12\0"


class Attack(NamedTuple):
    run: Callable[[str], Awaitable[None]]
    connections: int = 2
    port: str = "client"


def produce(topic: str, payload: bytes, count: int = 1, codec: int = pb.NONE) -> pb.ProduceRequest:
    batch = seal(header_for(count, first_timestamp_ms=1, compression=codec), deflate(codec, payload))
    return pb.ProduceRequest(batches=[pb.PartitionBatch(topic=topic, batch=batch)])


def with_headers(count: int) -> bytes:
    headers = pb.RecordHeaders.FromString(EMPTY_SECOND_FIELD * count)
    return pb.Columns(values=[b""], headers=[headers]).SerializeToString()


def prepare(log: LogStub) -> None:
    """Write what is legal, and dear to read."""
    dense = [produce("dense", with_headers(1 << 17)), produce("dense", EMPTY_VALUE * 65_536, 65_536)]
    for request in [produce("old", encode_columns([NOISE]))] * 20 + dense:
        (result,) = log.ProduceOnce(request, timeout=30).results
        assert not result.HasField("error"), result.error


def wire(message: Message) -> bytes:
    return framed(message.SerializeToString())


def calls(
    method: str, first: bytes, then: bytes = b"", *, streams: int = 900, headers: bytes = b"", frame_bytes: int = 16_384
) -> Callable[[str], Awaitable[None]]:
    """Begin streams with `first`, send `then` on each for ever, and take no answers."""

    async def run(address: str) -> None:
        async with connected(address) as connection:
            opened = set()
            for _ in range(streams):
                opened.add(stream := connection.open(method, headers))
                await connection.send(stream, first, frame_bytes)
            while then and (opened := opened - connection.ended):
                for stream in opened:
                    await connection.send(stream, then, frame_bytes)
            while opened - connection.ended and not connection.reading.done():
                await asyncio.wait([connection.reading], timeout=0.1)

    return run


async def stall(said: bytes, address: str) -> None:
    async with dialled(address) as (reader, writer):
        writer.write(said)
        await reader.read()
    await asyncio.sleep(1)


async def flood(step: Callable[[http2.Connection], object], address: str) -> None:
    """Without reading so much as the socket."""
    async with connected(address) as connection:
        connection.reading.cancel()
        while True:
            for _ in range(100):
                step(connection)
            await connection.breathe()


def reset_at_once(request: bytes, connection: http2.Connection) -> None:
    stream = connection.open(LOG + "Fetch")
    connection.write(frame(http2.DATA, 0, stream, request) + frame(http2.RESET, 0, stream, (8).to_bytes(4)))


async def endless_headers(address: str) -> None:
    async with connected(address) as connection:
        stream = connection.open(LOG + "Hello", flags=0)
        while True:
            connection.write(frame(http2.CONTINUATION, 0, stream, http2.header("x" * 100, "y" * 100) * 80))
            await connection.breathe()


def attacks() -> dict[str, Attack]:
    def fetch(topic: str, offset: int = 0, count: int = 1, rows: bool = False) -> bytes:
        wanted = [pb.FetchPartition(topic=topic, offset=offset)] * count
        form = pb.ROWS if rows else pb.BATCHES
        return wire(
            pb.FetchRequest(partitions=wanted, max_wait_ms=60_000, min_bytes=1 << 30, max_bytes=1 << 30, format=form)
        )

    def subscribe(*wanted: pb.FetchPartition) -> bytes:
        return wire(pb.SubscribeRequest(open=pb.SubscribeOpen(partitions=wanted, credit_bytes=1 << 31)))

    def producing(request: pb.ProduceRequest) -> Attack:
        return Attack(calls(LOG + "Produce", b"", wire(request), streams=50))

    def by_time(topic: str, count: int) -> Attack:
        request = pb.ListOffsetsRequest(partitions=[pb.ListOffsetsPartition(topic=topic, timestamp_ms=1)] * count)
        return Attack(calls(LOG + "ListOffsets", wire(request)))

    unfinished = framed(bytes(LARGE))[:-1]
    half_a_frame = http2.PREFACE + frame(http2.SETTINGS, 0, 0) + frame(http2.HEADERS, 0, 1, bytes(1000))[:10]
    padding = encode_columns([NOISE[:70_000]])  # keeps a bomb within the ratio
    zipped = framed(gzip.compress(bytes(LARGE)), compressed=True)
    join = pb.GroupRequest(join=pb.GroupJoin(group="mob", topics=["old"], session_timeout_ms=5000))
    offset = pb.OffsetAndEpoch(partition=pb.TopicPartition(topic="old"))
    commit = pb.GroupRequest(commit=pb.GroupCommit(offsets=[offset] * 5000))
    reflection = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
    unknown = [pb.FetchPartition(topic="old", partition=number) for number in range(1, 4097)]
    return {
        "unfinished-messages": Attack(calls(LOG + "Produce", unfinished)),
        "unfinished-on-many-connections": Attack(calls(LOG + "ProduceOnce", unfinished, streams=1), 150),
        "unfinished-at-peer-port": Attack(calls(PEER + "Stream", unfinished), port="peer"),
        "endless-message": Attack(calls(LOG + "Produce", b"\0\x7f\xff\xff\xff", NOISE, streams=1)),
        "byte-by-byte": Attack(calls(LOG + "Produce", unfinished, frame_bytes=1)),
        "pipelined-produce": producing(produce("flooded", encode_columns([NOISE]))),
        "countless-batches": Attack(calls(LOG + "Produce", framed(EMPTY_SECOND_FIELD * (LARGE // 2)))),
        "countless-at-peer-port": Attack(calls(PEER + "Stream", framed(b"\x1a\0" * 16_000_000)), port="peer"),
        "many-batches": producing(pb.ProduceRequest(batches=[pb.PartitionBatch(topic="old")] * MANY)),
        "countless-records": producing(produce("flooded", padding + EMPTY_VALUE * 8_000_000, codec=pb.ZSTD)),
        "countless-headers": producing(produce("flooded", with_headers(500_000))),
        "compression-bombs": producing(produce("flooded", padding + encode_columns([bytes(60 << 20)]), 2, pb.ZSTD)),
        "legal-bombs": producing(produce("flooded", padding + encode_columns([bytes(15 << 20)]), 2, pb.ZSTD)),
        "grpc-bombs": Attack(calls(LOG + "Produce", zipped, headers=http2.header("grpc-encoding", "gzip"))),
        "unread-fetches": Attack(calls(LOG + "Fetch", fetch("old"))),
        "unread-on-many-connections": Attack(calls(LOG + "Fetch", fetch("old"), streams=1), 100),
        "waiting-fetches": Attack(calls(LOG + "Fetch", fetch("old", 19, 6))),
        "wide-fetches": Attack(calls(LOG + "Fetch", fetch("old", 20, 4096))),
        "rows-of-headers": Attack(calls(LOG + "Fetch", fetch("dense", rows=True))),
        "rows-of-nothing": Attack(calls(LOG + "Fetch", fetch("dense", 1, rows=True))),
        "unread-subscriptions": Attack(calls(LOG + "Subscribe", subscribe(pb.FetchPartition(topic="old")))),
        "wide-subscriptions": Attack(calls(LOG + "Subscribe", subscribe(*unknown))),
        "wide-searches": by_time("old", MANY),
        "dense-searches": by_time("dense", 1),
        "repeated-names": Attack(calls(LOG + "Metadata", wire(pb.MetadataRequest(topics=["__groups"] * MANY)))),
        "long-names": Attack(calls(LOG + "Metadata", wire(pb.MetadataRequest(topics=["\1" * LARGE])))),
        "refused-requests": Attack(calls(LOG + "Hello", wire(pb.HelloRequest(cluster_id=bytes(LARGE))))),
        "group-sessions": Attack(calls(GROUPS + "GroupSession", wire(join), wire(commit), streams=200)),
        "health-watches": Attack(calls("/grpc.health.v1.Health/Watch", framed(b"")), 30),
        "reflection": Attack(calls(reflection, b"", framed(b"\x22\x10quorumlog.v1.Log") * 1000), 10),
        "mute-calls": Attack(calls(LOG + "Fetch", b"", headers=http2.header("x" * 100, "y" * 100) * 60), 30),
        "unknown-calls": Attack(partial(flood, lambda connection: connection.open("/no/such"))),
        "rapid-reset": Attack(partial(flood, partial(reset_at_once, fetch("old")))),
        "pings": Attack(partial(flood, lambda connection: connection.write(frame(http2.PING, 0, 0, bytes(8))))),
        "settings": Attack(partial(flood, lambda connection: connection.write(frame(http2.SETTINGS, 0, 0)))),
        "endless-headers": Attack(endless_headers),
        "no-handshake": Attack(partial(stall, b""), 200),
        "half-a-frame": Attack(partial(stall, half_a_frame), 200),
        "half-a-frame-at-peer-port": Attack(partial(stall, half_a_frame), 300, "peer"),
        "half-a-probe": Attack(partial(stall, b"GET /livez HT"), 200, "http"),
    }


async def make(chosen: list[Attack], ports: dict[str, str], seconds: float) -> None:
    async def insist(attack: Attack) -> None:
        while True:
            with suppress(ConnectionError):
                await attack.run(f"127.0.0.1:{ports[attack.port]}")
            await asyncio.sleep(0.2)

    with suppress(TimeoutError):
        async with asyncio.timeout(seconds), asyncio.TaskGroup() as group:
            for attack in chosen:
                for _ in range(attack.connections):
                    group.create_task(insist(attack))


def main() -> None:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    ports, known = dict(zip(("client", "peer", "http"), sys.argv[1:], strict=True)), attacks()
    print(*known, flush=True)
    for line in sys.stdin:
        seconds, *names = line.split()
        asyncio.run(make([known[name] for name in names], ports, float(seconds)))
        print("done", flush=True)


if __name__ == "__main__":
    main()
