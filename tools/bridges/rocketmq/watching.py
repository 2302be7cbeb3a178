"""Finds the partitions of a queue that have messages, with at most one call open to each node.

All nodes are asked, so a new leader or an added partition needs no metadata. Their answers are only hints: a wrong one
costs an empty Receive call, and a dropped one is given again. The calls also tell bridges of each other's tags.
"""

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.errors import QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.bridges.rocketmq.background import Background
from quorumlog.tools.bridges.rocketmq.filters import Demand
from quorumlog.util.clock import monotonic

WATCH_SECONDS: Final = 10.0
STALE_SECONDS: Final = 0.25
"""A node with a backlog is asked this often, so that its other partitions get their turn."""
PAUSE_SECONDS_MIN: Final = 0.001
RETRY_SECONDS: Final = 1.0


class Place(NamedTuple):
    """A partition, and the node that led it."""

    address: str
    partition: int


@dataclass(slots=True)
class _Node:
    available: dict[int, int] = field(default_factory=dict)
    call: asyncio.Task[None] | None = None
    failure: QuorumlogError | None = None
    answered_at: float = -inf
    pause_seconds: float = 0
    """The delay before the next call. It grows while the node fails, or its hints lead to no message."""


class Watcher:
    """Hands the partitions with messages to polls, in turn. It starts no call unless a poll is waiting."""

    def __init__(self, remote: RemoteQueue, demand: Demand, background: Background) -> None:
        self._remote = remote
        self._demand = demand
        self._background = background
        self._nodes: defaultdict[str, _Node] = defaultdict(_Node)
        self._turns: OrderedDict[Place, None] = OrderedDict()
        self._stalled: set[Place] = set()
        self._line = asyncio.Lock()

    @property
    def failure(self) -> QuorumlogError | None:
        """Why all nodes fail, if they do. One alone may only lack the queue, the user or an ACL."""
        failures = [self._nodes[address].failure for address in self._addresses()]
        return min(filter(None, failures), key=lambda error: error.may_pass) if all(failures) else None

    async def wait(self) -> None:
        """Return once a partition has messages. Call `take` at once."""
        async with self._line:  # so that a message wakes one poll, not all
            while (failure := self.failure) is None or failure.may_pass:
                calls = [self._keep_watching(address) for address in self._addresses()]
                if self._turns:
                    return
                await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
            for node in self._nodes.values():
                if node.failure is not None and not node.failure.may_pass:
                    node.failure, node.pause_seconds = None, 0  # the next poll asks again
            raise failure

    def take(self, count: int, places_max: int) -> dict[Place, int]:
        """Divide `count` messages among the partitions whose turn it is."""
        shares: dict[Place, int] = {}
        for _ in range(min(places_max, len(self._turns))):
            place = next(iter(self._turns))
            available = self._nodes[place.address].available
            shares[place] = share = min(count, available[place.partition])
            available[place.partition] -= share
            self._turns.move_to_end(place)
            if not available[place.partition]:
                self._drop(place)
            if not (count := count - share):
                break
        shares[place] += count  # more may have arrived since
        return shares

    def on_received(self, place: Place, count: int) -> None:
        """A Receive call has returned `count` messages."""
        self._stalled.discard(place)
        if count:
            self._nodes[place.address].pause_seconds = 0
        else:
            self._drop(place)

    def on_stalled(self, place: Place) -> None:
        """A Receive call is late. Skip its partition until it ends, and its node until that answers again."""
        self._stalled.add(place)
        self._replace(place.address, {})

    def on_failed(self, place: Place) -> None:
        """A Receive call has failed."""
        self._stalled.discard(place)
        self._replace(place.address, {})

    def _addresses(self) -> list[str]:
        return self._remote.cluster.cache.addresses() or self._remote.cluster.bootstrap

    def _keep_watching(self, address: str) -> asyncio.Task[None]:
        node = self._nodes[address]
        is_due = not node.available or monotonic() - node.answered_at > STALE_SECONDS
        if node.call is None or (node.call.done() and is_due):
            node.call = self._background.start(self._watch(address, node))
        return node.call

    async def _watch(self, address: str, node: _Node) -> None:
        await asyncio.sleep(node.answered_at + node.pause_seconds - monotonic())
        # Old hints and an old failure must go at once, even if the node has nothing.
        seconds = 0 if node.available or node.failure else WATCH_SECONDS
        wanted_ms = self._demand.here.remaining_ms(monotonic())
        try:
            answer, node.failure = await self._remote.watch(address, seconds, wanted_ms), None
        except QuorumlogError as error:
            answer, node.failure = pb.WatchQueueResponse(), error
        self._demand.anywhere.add(answer.wanted_tags_ms, monotonic())
        longest = RETRY_SECONDS if node.failure else STALE_SECONDS if answer.available else 0
        node.answered_at, node.pause_seconds = monotonic(), min(2 * node.pause_seconds + PAUSE_SECONDS_MIN, longest)
        self._replace(address, answer.available)

    def _replace(self, address: str, available: Mapping[int, int]) -> None:
        """Known partitions keep their turn. New ones are shuffled, so that bridges do not all ask the same one."""
        node = self._nodes[address]
        usable = {number: count for number, count in available.items() if (address, number) not in self._stalled}
        for partition in node.available.keys() - usable.keys():
            del self._turns[Place(address, partition)]
        added = [Place(address, partition) for partition in usable.keys() - node.available.keys()]
        self._remote.cluster.rng.shuffle(added)
        self._turns.update(dict.fromkeys(added))
        node.available = usable

    def _drop(self, place: Place) -> None:
        self._turns.pop(place, None)
        self._nodes[place.address].available.pop(place.partition, None)
