"""Work queues on gRPC."""

# ruff: noqa: N802 # the methods have the names of the contract

from __future__ import annotations

from functools import partial

from quorumlog.node.api.amqp import AmqpAdminApi
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.queues import QueuesApi, WorkStream
from quorumlog.node.api.quotas import limiter_of
from quorumlog.node.listeners.grpc.service import (
    CLOCK,
    STREAM_QUEUE_MAX,
    ClientService,
    Outgoing,
    api_call,
    read_and_write,
)
from quorumlog.node.listeners.grpc.throttling import WorkThrottle
from quorumlog.node.net.grpc_errors import Context, unknown_fields
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import QueuesServicer


class QueuesService(ClientService, QueuesServicer):
    """Work queues."""

    def __init__(self, api: ClientApi) -> None:
        super().__init__(api)
        self._queues = QueuesApi(api)
        self._amqp = AmqpAdminApi(api)

    async def CreateQueue(self, request: pb.CreateQueueRequest, context: Context) -> pb.QueueResponse:
        """Create a queue."""
        return await self.unary(request, context, self._queues.change_queue)

    async def AlterQueue(self, request: pb.AlterQueueRequest, context: Context) -> pb.QueueResponse:
        """Change a policy."""
        return await self.unary(request, context, self._queues.change_queue)

    async def DeleteQueue(self, request: pb.DeleteQueueRequest, context: Context) -> pb.QueueResponse:
        """Delete a queue."""
        return await self.unary(request, context, self._queues.change_queue)

    async def ListQueues(self, request: pb.ListQueuesRequest, context: Context) -> pb.ListQueuesResponse:
        """All queues, or one."""
        return await self.unary(request, context, self._queues.list_queues)

    async def DescribeAmqp(self, request: pb.DescribeAmqpRequest, context: Context) -> pb.DescribeAmqpResponse:
        """The AMQP topology."""
        return await self.unary(request, context, self._amqp.describe)

    async def ChangeVirtualHost(
        self, request: pb.ChangeVirtualHostRequest, context: Context
    ) -> pb.ChangeVirtualHostResponse:
        """Create or delete a virtual host."""
        return await self.unary(request, context, self._amqp.change_virtual_host)

    async def ChangeAmqpTopology(self, request: pb.ChangeAmqpTopologyRequest, context: Context) -> pb.AmqpResult:
        """Change an exchange, a queue, a binding or a policy."""
        return await self.unary(request, context, self._amqp.change_topology)

    async def PublishAmqp(self, request: pb.PublishAmqpRequest, context: Context) -> pb.AmqpResult:
        """Publish to an exchange."""
        return await self.unary(request, context, self._amqp.publish)

    async def Receive(self, request: pb.ReceiveRequest, context: Context) -> pb.WorkResponse:
        """Lease messages."""
        return await self.unary(request, context, self._queues.receive)

    async def WatchQueue(self, request: pb.WatchQueueRequest, context: Context) -> pb.WatchQueueResponse:
        """Wait for messages."""
        return await self.unary(request, context, self._queues.watch_queue)

    async def Settle(self, request: pb.SettleRequest, context: Context) -> pb.WorkResponse:
        """Acknowledge or return messages."""
        return await self.unary(request, context, self._queues.settle)

    async def DescribeQueue(self, request: pb.QueuePartition, context: Context) -> pb.QueueStats:
        """The counts of a partition."""
        return await self.unary(request, context, self._queues.describe_queue)

    async def PeekQueue(self, request: pb.PeekQueueRequest, context: Context) -> pb.WorkResponse:
        """Read unsettled messages."""
        return await self.unary(request, context, self._queues.peek_queue)

    async def PurgeQueue(self, request: pb.QueuePartition, context: Context) -> pb.PurgeQueueResponse:
        """Drop the messages that wait."""
        return await self.unary(request, context, self._queues.purge_queue)

    async def RedriveQueue(self, request: pb.RedriveQueueRequest, context: Context) -> pb.RedriveQueueResponse:
        """Move dead letters back."""
        return await self.unary(request, context, self._queues.redrive_queue)

    # Streams are read and written through the context, for which the generated base class has no type.
    async def Work(self, request_iterator: object, context: Context) -> None:  # type: ignore[override]
        """A worker's stream."""
        outgoing = Outgoing()
        async with api_call(self.api, context) as caller:
            stream = self._queues.work(caller, outgoing.put)
        throttle = WorkThrottle(stream, partial(limiter_of, self.api, caller.principal))
        try:
            with self.api.connections.of_grpc(caller, CLOCK).consuming(stream.describe):
                await read_and_write(_read(stream, context, outgoing), _write(stream, context, outgoing, throttle))
        finally:
            throttle.close()
            stream.close()


async def _read(stream: WorkStream, context: Context, outgoing: Outgoing) -> None:
    while isinstance(request := await context.read(), pb.WorkRequest):
        if (error := unknown_fields(request)) is not None:
            stream.fail(error)
            break
        stream.on_request(request)
        while len(outgoing) > STREAM_QUEUE_MAX:
            await outgoing.changed()
    outgoing.close()


async def _write(stream: WorkStream, context: Context, outgoing: Outgoing, throttle: WorkThrottle) -> None:
    while responses := await outgoing.take(1):
        throttle.on_response(responses[0])
        await context.write(responses[0])
        if responses[0].HasField("error"):
            return
        stream.on_written(responses.pop())
