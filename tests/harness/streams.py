"""A `Consume` stream through the generated stub."""

import queue
from contextlib import contextmanager
from itertools import islice

from quorumlog.proto.messaging_pb2 import ConsumeRequest
from quorumlog.proto.messaging_pb2_grpc import MessagingServiceStub
from tests.harness.waiting import WAIT


class Consuming:
    """The client's side of one stream. A None in `_requests` ends its requests."""

    def __init__(self, channel, metadata):
        self._requests = queue.SimpleQueue()
        requests = iter(self._requests.get, None)
        self.call = MessagingServiceStub(channel).Consume(requests, metadata=metadata, timeout=WAIT)

    def send(self, **fields):
        self._requests.put(ConsumeRequest(**fields))

    def take(self, count):
        """The next deliveries, without heartbeats."""
        return list(islice((one for one in self.call if one.ack_id), count))

    def finish(self):
        """Send nothing more, and return the status."""
        self._requests.put(None)
        list(self.call)
        return self.call.code()

    def cancel(self):
        self.call.cancel()
        self._requests.put(None)


@contextmanager
def consuming(channel, metadata=(), **first_request):
    """Open a stream with these fields in its first request, and cancel it afterwards."""
    stream = Consuming(channel, metadata)
    stream.send(**first_request)
    try:
        yield stream
    finally:
        stream.cancel()
