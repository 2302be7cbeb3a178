"""The queue operations of the API. They follow the rules of `ClientApi`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from quorumlog.node.api.client_api import Cancel, ClientApi, Reply
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.streams import Working
from quorumlog.node.broker.handlers.queue_admin import QueueChange
from quorumlog.node.queues import calls
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.workers import Worker, Workers
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

Find = Callable[[pb.QueuePartition, Reply[pb.Error]], Dispatcher | None]


class WorkStream:
    """A worker's stream on the dispatcher that `find` gives. A response with an error is the last one."""

    def __init__(
        self, find: Find, working: Working, send: Reply[pb.WorkResponse], stopping: Callable[[], bool]
    ) -> None:
        self._find = find
        self._working = working
        self._send = send
        self._stopping = stopping
        self._opened = False
        self._attached: tuple[Workers, Worker] | None = None

    def on_request(self, request: pb.WorkRequest) -> None:
        """Handle a message of the worker."""
        with self._working():
            first, self._opened = not self._opened, True
            if first and not request.open.worker_id:
                self.fail(make_error(pb.INVALID_REQUEST, "the first request needs `open` with a worker_id"))
            elif first and (dispatcher := self._find(request.open.source, self.fail)) is not None:
                self._attached = dispatcher.workers, dispatcher.workers.attach(request.open, self._send)
            elif self._attached is not None and request.HasField("open"):
                self.fail(make_error(pb.INVALID_REQUEST, "only the first request may have `open`"))
            if self._attached is not None:
                workers, worker = self._attached
                workers.on_request(worker, request)

    def fail(self, error: pb.Error) -> None:
        """End the stream with an error."""
        if self._attached is None:
            self._send(pb.WorkResponse(error=error))
        else:
            workers, worker = self._attached
            workers.detach(worker, error)

    def on_written(self, response: pb.WorkResponse) -> None:
        """A response has left the node's memory. Deliveries pause while too many have not."""
        if self._attached is not None and response.HasField("deliveries"):
            workers, worker = self._attached
            with self._working():
                workers.on_written(worker)

    def close(self) -> None:
        """The connection has ended. If that is because this node stops, the worker may reclaim its messages."""
        if self._attached is not None:
            workers, worker = self._attached
            with self._working():
                if self._stopping():
                    workers.suspend(worker)
                else:
                    workers.detach(worker)


class QueuesApi:
    """`change_queue` and `list_queues` work on any node; the rest on the leader of the partition."""

    def __init__(self, api: ClientApi) -> None:
        self._api = api

    def change_queue(self, context: RequestContext, request: QueueChange, reply: Reply[pb.QueueResponse]) -> None:
        """Create, alter or delete a queue."""
        with self._api.serving(context, "change_queue") as broker:
            broker.queue_admin.change(request, reply)

    def list_queues(
        self, context: RequestContext, request: pb.ListQueuesRequest, reply: Reply[pb.ListQueuesResponse]
    ) -> None:
        """All queues, or one."""
        with self._api.serving(context, "list_queues") as broker:
            broker.queue_admin.list_queues(request, reply)

    def work(self, context: RequestContext, send: Reply[pb.WorkResponse]) -> WorkStream:
        """Open a worker's stream."""
        broker = self._api.admit(context, "work")
        return WorkStream(broker.queues.find, partial(self._api.working, context), send, lambda: broker.gate.stopping)

    def receive(
        self, context: RequestContext, request: pb.ReceiveRequest, reply: Reply[pb.WorkResponse]
    ) -> Cancel | None:
        """Lease messages, with a long poll."""
        with self._api.serving(context, "receive") as broker:
            dispatcher = broker.queues.find(request.source, lambda error: reply(pb.WorkResponse(error=error)))
            return None if dispatcher is None else calls.receive(dispatcher, request, reply)

    def settle(self, context: RequestContext, request: pb.SettleRequest, reply: Reply[pb.WorkResponse]) -> None:
        """Acknowledge or return messages."""
        with self._api.serving(context, "settle") as broker:
            if dispatcher := broker.queues.find(request.source, lambda error: reply(pb.WorkResponse(error=error))):
                calls.settle(dispatcher, request.settlements, reply)

    def peek_queue(self, context: RequestContext, request: pb.PeekQueueRequest, reply: Reply[pb.WorkResponse]) -> None:
        """Read unsettled messages."""
        with self._api.serving(context, "peek_queue") as broker:
            if dispatcher := broker.queues.find(request.source, lambda error: reply(pb.WorkResponse(error=error))):
                calls.peek(dispatcher, request, reply)

    def purge_queue(
        self, context: RequestContext, request: pb.QueuePartition, reply: Reply[pb.PurgeQueueResponse]
    ) -> None:
        """Drop the messages that wait."""
        with self._api.serving(context, "purge_queue") as broker:
            if dispatcher := broker.queues.find(request, lambda error: reply(pb.PurgeQueueResponse(error=error))):
                calls.purge(dispatcher, reply)

    def redrive_queue(
        self, context: RequestContext, request: pb.RedriveQueueRequest, reply: Reply[pb.RedriveQueueResponse]
    ) -> None:
        """Move one batch of dead letters back, on the leader of the dead-letter queue's partition."""
        with self._api.serving(context, "redrive_queue") as broker:
            broker.redrives.redrive(request, reply)

    def describe_queue(self, context: RequestContext, request: pb.QueuePartition, reply: Reply[pb.QueueStats]) -> None:
        """The counts of one partition."""
        with self._api.serving(context, "describe_queue") as broker:
            if dispatcher := broker.queues.find(request, lambda error: reply(pb.QueueStats(error=error))):
                stats = dispatcher.stats()
                stats.source.partition = request.partition
                reply(stats)
