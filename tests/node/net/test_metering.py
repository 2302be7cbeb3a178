"""Calls through the metering interceptor of a real gRPC server."""

import asyncio

import grpc

from quorumlog.node.api.context import MemoryPool
from quorumlog.node.broker.core.resources.request_memory import MemoryAccount
from quorumlog.node.clock import ManualClock, SystemClock
from quorumlog.node.net.metering import Meter
from quorumlog.node.net.throttle import CostThrottle
from quorumlog.proto import client_pb2 as pb


def test_a_stream_that_is_aborted_during_its_first_write_gets_its_status():
    async def serve(_requests, context):
        writer = asyncio.create_task(context.write(b"first"))
        await asyncio.sleep(0)
        try:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "refused")
        finally:
            writer.cancel()

    async def run():
        meter = Meter(MemoryPool(1 << 30), CostThrottle(SystemClock()), size_bytes_max=100, items_max=1)
        methods = {"Stream": grpc.stream_stream_rpc_method_handler(serve, bytes, bytes)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Test", methods)], interceptors=[meter])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                call = channel.stream_stream("/Test/Stream")(timeout=10)
                return await call.read(), await call.code()
        finally:
            await server.stop(None)

    assert asyncio.run(run()) == (b"first", grpc.StatusCode.INVALID_ARGUMENT)


def test_a_large_offset_commit_waits_for_costly_work_of_another_connection_and_a_small_one_does_not():
    clock, served = ManualClock(), []

    async def serve(request, _context):
        served.append(len(request.offsets))
        return b""

    async def run():
        meter = Meter(MemoryPool(1 << 30), throttle := CostThrottle(clock), size_bytes_max=1 << 20, items_max=10_000)
        methods = {"Commit": grpc.unary_unary_rpc_method_handler(serve, pb.CommitOffsetsRequest.FromString, bytes)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Test", methods)], interceptors=[meter])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                commit = channel.unary_unary("/Test/Commit", pb.CommitOffsetsRequest.SerializeToString)
                offset = pb.OffsetAndEpoch(partition=pb.TopicPartition(topic="orders"))
                throttle.on_worked(MemoryAccount(), clock.now() - 1)
                large = commit(pb.CommitOffsetsRequest(offsets=[offset] * 5000), timeout=30)
                for _ in range(20):
                    await commit(pb.CommitOffsetsRequest(offsets=[offset]), timeout=30)
                assert served == [1] * 20
                clock.advance(2)
                await large
        finally:
            await server.stop(None)

    asyncio.run(run())
    assert served[-1] == 5000
