"""Tells the nodes which tags a bridge's connected consumers have subscribed to.

A consumer asks for no messages while it is busy. Without this, the other consumers of its group would take that for
the end of its subscription, and skip its messages.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from math import inf
from typing import Final

from quorumlog.aio.cluster import ATTEMPT_SECONDS, Cluster, Deadline
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.errors import QuorumlogError
from quorumlog.tools.bridges.rocketmq import filters
from quorumlog.tools.bridges.rocketmq.background import Background
from quorumlog.tools.bridges.rocketmq.sessions import GroupTopic, Session
from quorumlog.tools.bridges.rocketmq.subscriptions import queue_of

ROUNDS_PER_GRACE: Final = 4
"""So that a tag outlasts a few rounds that fail."""


class Announcer:
    """Announces the subscriptions of one user's clients."""

    def __init__(self, cluster: Cluster, background: Background) -> None:
        self._cluster = cluster
        self._background = background
        self._due_at = -inf
        self._queues: dict[GroupTopic, RemoteQueue] = {}
        """The queues that have been found. They are remembered, so that a round needs no metadata leader."""

    def tick(self, sessions: Iterable[Session], now: float) -> None:
        """Start a round if one is due."""
        if now < self._due_at:
            return
        self._due_at = now + filters.GRACE_SECONDS / ROUNDS_PER_GRACE
        wanted_ms: defaultdict[GroupTopic, dict[str, int]] = defaultdict(dict)
        for session in sessions:
            for read, tags in () if session.has_ended else session.subscribed.items():
                wanted_ms[read] |= filters.wanted_ms(tags)
        self._queues = {read: queue for read, queue in self._queues.items() if read in wanted_ms}
        for read, tags_ms in wanted_ms.items():
            self._background.start(self._announce(read, tags_ms))

    async def _announce(self, read: GroupTopic, wanted_ms: dict[str, int]) -> None:
        if (queue := self._queues.get(read)) is None:
            with suppress(QuorumlogError):  # the group's first receive call creates the queue, or reports why not
                name = queue_of(read.group, read.topic)
                queue = await RemoteQueue.find(self._cluster, name, Deadline(ATTEMPT_SECONDS))
        if queue is not None:
            self._queues[read] = queue
            await asyncio.gather(*(self._tell(one, read, queue, wanted_ms) for one in self._cluster.cache.addresses()))

    async def _tell(self, address: str, read: GroupTopic, queue: RemoteQueue, wanted_ms: dict[str, int]) -> None:
        try:
            await queue.watch(address, 0, wanted_ms)
        except QuorumlogError as error:
            if not error.may_pass:  # the group may have been deleted, and have a new queue
                self._queues.pop(read, None)
