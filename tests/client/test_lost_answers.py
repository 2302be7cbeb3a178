"""A unary call that ends with OK and no response, as some releases of grpcio show one that meets its deadline."""

import asyncio

import grpc
import pytest

from quorumlog.aio.rpc.channels import Connection, rpc_failed
from quorumlog.errors import Outcome
from quorumlog.proto import client_pb2 as pb


async def no_response(request, context):
    """As a stream's handler, it may end without writing."""


@pytest.mark.parametrize("own_transport", [False, True])
def test_the_call_fails_and_may_be_tried_again(own_transport, caplog):
    async def scenario():
        methods = {"Fetch": grpc.unary_stream_rpc_method_handler(no_response)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("quorumlog.v1.Log", methods)])
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        connection = Connection(address, "test", None, own_transport=own_transport)
        try:
            with pytest.raises(grpc.aio.AioRpcError) as raised:
                await connection.log.Fetch(pb.FetchRequest(), timeout=60)
            return rpc_failed(address, raised.value)
        finally:
            await connection.close()
            await server.stop(None)

    error = asyncio.run(scenario())
    assert error.retriable
    assert error.outcome is Outcome.UNKNOWN
    assert not [line for line in caplog.records if line.exc_info]
