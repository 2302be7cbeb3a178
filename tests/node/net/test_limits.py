"""Each limit of node.toml bites, on a real node: gRPC passes over an option whose name it does not know."""

import asyncio
import os
import random
from collections.abc import Coroutine, Iterator
from contextlib import AsyncExitStack, suppress

import grpc
import pytest

import quorumlog
from quorumlog.node.config.memory_limit import memory_bytes_here
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import peer_pb2
from quorumlog.proto.batch import encode_columns
from quorumlog.proto.client_pb2_grpc import LogStub
from quorumlog.proto.peer_pb2_grpc import PeerStub
from tests.harness import http2
from tests.harness.cluster import Cluster, MakeCluster
from tests.harness.http2 import connected, dialled, frame
from tests.harness.node import NodeProcess
from tests.harness.refusals import error_of
from tests.harness.waiting import until
from tests.node.net.hostile_client import LOG, NOISE, PEER, produce, wire, with_headers

pytestmark = [pytest.mark.slow, pytest.mark.processes]

TIGHT: dict[str, object] = {
    "memory_bytes": 512 << 20,
    "request_bytes_max": 4 << 20,
    "request_items_max": 4096,
    "batch_records_max": 100,
    "batch_inflated_bytes_max": 2 << 20,
    "metadata_bytes_max": 2048,
    "connections_max": 16,
    "connection_streams_max": 16,
}
IMPATIENT = {"handshake_timeout_seconds": 1, "connection_idle_seconds": 2, "keepalive_seconds": 1}
LARGEST = {"max.message.bytes": str(16 << 20)}
HELLO = pb.HelloRequest(protocol_version=1)
STREAMS = {"client_address": LOG + "Produce", "peer_address": PEER + "Stream"}
at_each_port = pytest.mark.parametrize("port", STREAMS)


@pytest.fixture(scope="module")
def node() -> Iterator[NodeProcess]:
    with Cluster(1, bare=True, settings=TIGHT) as cluster:
        cluster.create_topic("t", configs=LARGEST)
        yield cluster.node(1)


def run(scene: Coroutine[None, None, None]) -> None:
    asyncio.run(asyncio.wait_for(scene, 30))


async def until_ended(connection: http2.Connection, stream: int) -> None:
    while stream not in connection.ended and not connection.reading.done():
        connection.news.clear()
        await connection.news.wait()


def refusal(node: NodeProcess, request: pb.ProduceRequest) -> pb.Error:
    return node.log.ProduceOnce(request, timeout=30).results[0].error


def test_the_size_of_a_request(node: NodeProcess) -> None:
    with quorumlog.connect(node.client_address) as client:
        with client.producer() as producer:
            producer.send("t", NOISE).result(30)
        with (
            pytest.raises(quorumlog.DeliveryFailed, match=r"larger than max.*4194304") as caught,
            client.producer(delivery_timeout=2) as producer,
        ):
            producer.send("t", NOISE * 5)
    assert "raise request_bytes_max" in str(caught.value.batches[0].error)


def test_the_items_of_a_request(node: NodeProcess) -> None:
    assert len(node.log.Metadata(pb.MetadataRequest(topics=["t"] * 4096)).topics) == 1
    rows = pb.PartitionBatch(topic="t", rows=pb.Rows(records=[pb.Record()] * 4096))
    error = error_of(lambda: node.log.ProduceOnce(pb.ProduceRequest(batches=[rows])))
    assert error.message == "a ProduceRequest has more than 4096 batches, rows, partitions or names"
    assert "raise request_items_max" in error.hint
    assert (error.retriable, error.outcome) == (False, pb.NOT_APPENDED)


@pytest.mark.parametrize(
    ("sent", "said"),
    [([], "the call has ended without a request"), ([b"\xff"], "the request is not a valid HelloRequest")],
)
def test_what_is_no_request_is_told_so(node: NodeProcess, sent: list[bytes], said: str) -> None:
    hello: grpc.StreamUnaryMultiCallable[bytes, bytes] = node.channel.stream_unary(LOG + "Hello")
    assert error_of(lambda: hello(iter(sent), timeout=30)).message.startswith(said)


def test_a_refusal_that_ends_a_stream_does_not_deny_what_came_before(node: NodeProcess) -> None:
    requests = [produce("t", encode_columns([b"x"])), pb.ProduceRequest(batches=[pb.PartitionBatch()] * 4097)]
    error = error_of(lambda: list(node.log.Produce(iter(requests))))
    assert (error.code, error.outcome) == (pb.INVALID_REQUEST, pb.OUTCOME_UNKNOWN)


def test_a_committed_offset_is_told_once_however_often_it_is_named(node: NodeProcess) -> None:
    request = pb.FetchOffsetsRequest(group="g", partitions=[pb.TopicPartition(topic="t")] * 1000)
    assert len(node.groups.FetchOffsets(request, timeout=30).offsets) == 1


def test_offsets_of_thousands_of_partitions_come_in_the_order_asked(node: NodeProcess) -> None:
    wanted = [pb.ListOffsetsPartition(topic="t", partition=number % 7, latest=True) for number in range(2500)]
    listed = node.log.ListOffsets(pb.ListOffsetsRequest(partitions=wanted), timeout=30).offsets
    assert [one.partition for one in listed] == [one.partition for one in wanted]


def test_the_records_of_a_batch_which_the_client_then_splits(node: NodeProcess) -> None:
    error = refusal(node, produce("t", encode_columns([b""] * 101), 101))
    assert "a batch of 101 records; 100 are allowed" in error.message
    assert "raise batch_records_max" in error.hint
    with quorumlog.connect(node.client_address) as client, client.producer() as producer:
        assert sum(part.count for part in producer.send_many("t", [b"x"] * 1000).result(30)) == 1000


def test_the_headers_of_a_batch(node: NodeProcess) -> None:
    assert "more than 131072 headers" in refusal(node, produce("t", with_headers(131_073))).message
    assert "more than 524288 values, keys and headers" in refusal(node, produce("t", with_headers(1 << 19))).message


def test_the_inflated_size_of_a_batch(node: NodeProcess) -> None:
    error = refusal(node, produce("t", encode_columns([NOISE + bytes(2 << 20)]), codec=pb.ZSTD))
    assert (error.code, error.outcome) == (pb.COMPRESSION_BOMB, pb.NOT_APPENDED)
    assert "more than the 2097152 bytes allowed" in error.message
    assert "batch_inflated_bytes_max" in error.hint


def test_the_metadata_of_a_call(node: NodeProcess) -> None:
    assert node.log.Hello(HELLO, metadata=(("x", "y" * 1000),)).node_id == 1
    with pytest.raises(grpc.RpcError, match="metadata size exceeds"):
        node.log.Hello(HELLO, metadata=(("x", "y" * 2000),))


def test_large_metadata_fails_only_its_call(node: NodeProcess) -> None:
    async def scene() -> None:
        async with grpc.aio.insecure_channel(node.client_address) as channel:
            log = LogStub(channel)
            beside = log.Produce()
            for size in (0, 2000, 20_000, 0):
                call = log.Hello(HELLO, metadata=[("baggage", NOISE[:size].hex())])
                assert (await call.code()).name == ("RESOURCE_EXHAUSTED" if size else "OK")
                await beside.write(produce("t", encode_columns([b"x"])))
                assert not (await beside.read()).results[0].HasField("error")

    run(scene())


def test_grpc_clients_wait_for_a_free_stream(node: NodeProcess) -> None:
    calls = [node.log.Hello.future(HELLO, timeout=30) for _ in range(500)]
    assert {call.code() for call in calls} == {grpc.StatusCode.OK}


@pytest.mark.sweep(quick=0)
@pytest.mark.needs_free_core
def test_a_burst_of_calls_that_fits_the_memory_is_served(make_cluster: MakeCluster) -> None:
    node = make_cluster(nodes=1, settings={"memory_bytes": 4 << 30, "connection_streams_max": 3000}).up().node(1)

    async def scene() -> None:
        async with connected(node.client_address) as connection:
            waiting = [connection.open(LOG + "Produce") for _ in range(2000)]
            connection.write(frame(http2.DATA, http2.END_STREAM, last := waiting.pop()))
            await until_ended(connection, last)
            assert len(connection.ended) == 1

    run(scene())


def test_compression_by_grpc_is_refused(node: NodeProcess) -> None:
    with pytest.raises(grpc.RpcError, match="is disabled"):
        node.log.Metadata(pb.MetadataRequest(topics=["t"] * 1000), compression=grpc.Compression.Gzip)


def test_a_stranger_at_the_peer_port_may_say_little(node: NodeProcess) -> None:
    with grpc.insecure_channel(node.peer_address) as channel:
        error = error_of(lambda: PeerStub(channel).Found(peer_pb2.FoundRequest(founding=NOISE * 2)))
    assert "1048576 are allowed" in error.message


@at_each_port
def test_the_streams_of_a_connection(node: NodeProcess, port: str) -> None:
    async def scene() -> None:
        async with connected(getattr(node, port)) as connection:
            *allowed, last = [connection.open(STREAMS[port]) for _ in range(17)]
            await until_ended(connection, last)
            assert connection.ended.isdisjoint(allowed)

    run(scene())


@at_each_port
def test_pings(node: NodeProcess, port: str) -> None:
    async def scene() -> None:
        async with connected(getattr(node, port)) as connection:
            connection.write(frame(http2.PING, 0, 0, bytes(8)) * 10)
            await connection.reading
            assert connection.farewell == b"too_many_pings"

    run(scene())


@at_each_port
def test_connections_of_which_those_that_end_make_room(node: NodeProcess, port: str) -> None:
    async def taken() -> int:
        async with AsyncExitStack() as stack:
            tried = [await stack.enter_async_context(connected(getattr(node, port))) for _ in range(30)]
            return sum(not connection.reading.done() for connection in tried)

    assert 0 < asyncio.run(taken()) <= 16
    until(lambda: asyncio.run(taken()) >= 15, "there is room again")


def test_connections_that_stall_are_closed_and_a_quiet_call_is_not(make_cluster: MakeCluster) -> None:
    node = make_cluster(nodes=1, settings=IMPATIENT).up().node(1)

    async def no_handshake(address: str) -> None:
        async with dialled(address) as (reader, _):
            with suppress(ConnectionError):
                await reader.read()

    async def no_call(address: str) -> None:
        async with connected(address) as connection:
            await connection.reading
            assert connection.farewell == b"connection idle"

    async def half_a_frame(address: str, method: str) -> None:
        async with connected(address) as connection:
            connection.write(frame(http2.DATA, 0, connection.open(method), http2.framed(bytes(10_000)))[:20])
            await connection.reading

    async def at(address: str, method: str) -> None:
        async with connected(address) as quiet:
            quiet.open(method)
            await asyncio.gather(no_handshake(address), no_call(address), half_a_frame(address, method))
            assert not quiet.reading.done()
            assert not quiet.ended

    async def scene() -> None:
        await asyncio.gather(*(at(getattr(node, port), method) for port, method in STREAMS.items()))

    run(scene())


def test_one_that_fills_the_memory_for_clients_and_never_reads_is_hung_up_on(node: NodeProcess) -> None:
    first, *_ = [node.log.ProduceOnce(produce("t", encode_columns([NOISE]))).results[0] for _ in range(3)]
    fetch = pb.FetchRequest(partitions=[pb.FetchPartition(topic="t", offset=first.base_offset)], max_bytes=8 << 20)

    async def scene() -> None:
        async with connected(node.client_address) as connection:
            for _ in range(16):
                await connection.send(connection.open(LOG + "Fetch"), wire(fetch))
            await connection.reading

    run(scene())
    until(lambda: "closed 1 connection(s), of which 127.0.0.1:" in node.output(), "it says so")
    until(lambda: node.status() and len(node.log.Fetch(fetch).partitions[0].batches) == 3, "the memory is free")


@pytest.mark.sweep(quick=0)
def test_what_another_node_has_taken_is_replicated_to_a_tight_one_and_read_there(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(nodes=2, settings={"tick_seconds": 0.2})
    generous, tight = cluster.processes
    tight.configure(**TIGHT, tick_seconds=0.2)
    cluster.up().create_topic("t", 2, configs=LARGEST)
    values = [random.Random(0).randbytes(3000)] * 5000
    request = produce("t", encode_columns(values), len(values))
    (partition, *_) = until(lambda: [n for n in (0, 1) if cluster.leader_process("t", n) is generous], "node 1 leads")
    request.batches[0].partition = partition
    assert refusal(generous, request).code == pb.OK
    assert [record.value for record in tight.read("t", partition, len(values))] == values


def test_a_node_says_how_much_memory_it_has_found(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(nodes=1, settings={"log_level": "info"}).up()
    found = memory_bytes_here(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    assert f"memory_bytes is not set: node 1 limits itself to {found >> 20} MiB" in cluster.node(1).output()
