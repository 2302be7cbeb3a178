"""What the bridge remembers of one RocketMQ client, and the renewal of a push consumer's leases."""

import asyncio
from collections import defaultdict
from typing import Final, NamedTuple

from quorumlog.aio.cluster import Deadline
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.tools.bridges.rocketmq.background import Background
from quorumlog.tools.bridges.rocketmq.fields import BATCH_MAX
from quorumlog.tools.bridges.rocketmq.handles import Receipt
from quorumlog.tools.bridges.rocketmq.polling import Poller

PUSH_LEASE_MS: Final = 30_000
PUSH_WAIT_MS: Final = 10_000
RENEW_SECONDS: Final = 10.0
SILENCE_SECONDS: Final = 30.0
"""Three heartbeats."""
HOLD_SECONDS_MAX: Final = 3 * 3600.0
"""A listener that hangs must not keep its message for good."""


class GroupTopic(NamedTuple):
    """A group, and a topic that it reads, by their names in the cluster."""

    group: str
    topic: str


class Held(NamedTuple):
    """Where and when a push consumer got a message."""

    poller: Poller
    call_id: str
    since: float


class Session:
    """One client id of one user."""

    def __init__(self, now: float) -> None:
        self.heard_at = self._renewed_at = now
        self.is_producer = False
        self.sent_half_message = False
        self.has_ended = False
        self.topics: dict[str, mq.Name] = {}
        """The client's topics, by their name in the cluster."""
        self.commands: asyncio.Queue[mq.Command | None] | None = None
        """For its Telemetry stream, while that is open. None ends the stream."""
        self.held: dict[Receipt, Held] = {}
        self.subscribed: dict[GroupTopic, list[str]] = {}
        """A consumer's tags, from its latest settings or receive call. An empty list stands for all messages."""

    def is_silent(self, now: float) -> bool:
        """Whether it has missed its heartbeats."""
        return now - self.heard_at > SILENCE_SECONDS

    def renew(self, now: float, background: Background) -> None:
        """Renew its leases if that is due."""
        if now - self._renewed_at < RENEW_SECONDS or self.is_silent(now):
            return
        self._renewed_at = now
        self.held = {receipt: one for receipt, one in self.held.items() if now - one.since < HOLD_SECONDS_MAX}
        for batch in self._batches():
            background.start(self._renew(*batch))

    async def _renew(self, poller: Poller, partition: int, receipts: list[Receipt]) -> None:
        renewals = [
            pb.Settlement(lease=one.lease, action=pb.Settlement.RENEW, lease_ms=PUSH_LEASE_MS) for one in receipts
        ]
        lost = set(await poller.remote.settle(partition, renewals, Deadline(RENEW_SECONDS)))
        for receipt in receipts:
            if receipt.offset in lost:
                lost.remove(receipt.offset)  # a later delivery of the same message may be current
                self.held.pop(receipt, None)

    def release(self, call_id: str | None = None) -> None:
        """Give back all its messages, or those of one receive call."""
        for poller, _, receipts in self._batches(call_id):
            poller.release(receipts)
            for receipt in receipts:
                del self.held[receipt]

    def _batches(self, call_id: str | None = None) -> list[tuple[Poller, int, list[Receipt]]]:
        places: dict[tuple[Poller, int], list[Receipt]] = defaultdict(list)
        for receipt, held in self.held.items():
            if call_id in (None, held.call_id):
                places[held.poller, receipt.partition].append(receipt)
        return [
            (*place, receipts[start : start + BATCH_MAX])
            for place, receipts in places.items()
            for start in range(0, len(receipts), BATCH_MAX)
        ]
