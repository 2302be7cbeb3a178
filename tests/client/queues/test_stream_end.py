"""The end of a Work stream, over real gRPC."""

import asyncio
from unittest.mock import Mock

import grpc
import pytest

from quorumlog.node.listeners.grpc import queues_service
from quorumlog.node.listeners.grpc.service import Outgoing
from quorumlog.proto import client_pb2 as pb

pytestmark = pytest.mark.processes

LAST = [pb.WorkResponse(deliveries={"attempts": [1]}), pb.WorkResponse(error={"code": pb.NOT_LEADER})]


def test_a_worker_that_acks_during_a_leader_change_still_reads_its_last_deliveries(monkeypatch):
    async def serve(_, context):
        outgoing = Outgoing()
        for response in LAST:
            outgoing.put(response)
        await queues_service._write(Mock(), context, outgoing, Mock())

    async def work():
        handler = grpc.stream_stream_rpc_method_handler(serve, response_serializer=pb.WorkResponse.SerializeToString)
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Queues", {"Work": handler})])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                call = channel.stream_stream("/Queues/Work", response_deserializer=pb.WorkResponse.FromString)()
                for _ in range(10):
                    await call.write(b"ack")
                    await asyncio.sleep(0.02)
                return [await call.read() for _ in LAST]
        finally:
            await server.stop(None)

    monkeypatch.setattr(queues_service, "LINGER_SECONDS", 60)
    assert asyncio.run(work()) == LAST
