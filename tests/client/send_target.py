"""A fake cluster for handlers to send to. It stores the topic "out", and refuses the topic "refused"."""

import asyncio
import contextlib

import quorumlog
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from tests.harness.fake_cluster import FakeCluster


class SendTarget(FakeCluster):
    def __enter__(self):
        super().__enter__()
        self.create("out", 1)
        self.create("refused", 1)
        self.refuse = lambda batch: make_error(pb.NOT_AUTHORIZED, "not here") if batch.topic == "refused" else None
        self.client = quorumlog.connect(self.bootstrap)
        self.producer, self.detached = self.client.producer(), self.client.producer(detached=True)
        return self

    def __exit__(self, *error):
        with contextlib.suppress(quorumlog.DeliveryFailed):
            self.client.close(timeout=0)
        super().__exit__(*error)

    def hold(self):
        """Answer no send until `release`."""
        self.hold_acks = asyncio.Event()

    def release(self):
        self.loop.call_soon_threadsafe(self.hold_acks.set)
