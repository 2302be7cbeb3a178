"""The WatchQueue call: which of a queue's partitions on this node have messages. Idle partitions cost it nothing."""

from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Final

from quorumlog.common.queues.wanted_tags import WantedTags
from quorumlog.node.clock import Clock
from quorumlog.node.timers import Timer, Timers
from quorumlog.proto import client_pb2 as pb

WATCHED_SECONDS: Final = 60.0
"""A caller counts as present for this long."""

_Reply = Callable[[pb.WatchQueueResponse], None]


class QueueWatch:
    """The watch of one queue. It outlives the dispatchers, so a waiting call covers partitions that this node leads
    later.
    """

    def __init__(self, clock: Clock, timers: Timers) -> None:
        self._clock = clock
        self._timers = timers
        self._available: dict[int, int] = {}
        self._waiting: dict[_Reply, Timer] = {}
        self._watched_at = -inf
        self._wanted = WantedTags()

    @property
    def is_watched(self) -> bool:
        """Whether a call began lately."""
        return self._clock.now() - self._watched_at < WATCHED_SECONDS

    @property
    def has_waiting_call(self) -> bool:
        """Whether a caller is idle, because no partition has messages."""
        return bool(self._waiting)

    def report(self, partition: int, available: int) -> None:
        """Set how many messages a partition could deliver."""
        if not available:
            self._available.pop(partition, None)
            return
        self._available[partition] = available
        self.answer_all()

    def wait(self, seconds: float, wanted_tags_ms: Mapping[str, int], reply: _Reply) -> None:
        """Reply once a partition has messages, or after that time."""
        self._watched_at = self._clock.now()
        self._wanted.add(wanted_tags_ms, self._watched_at)
        if self._available:
            self._answer(reply)
        else:
            self._waiting[reply] = self._timers.at(self._watched_at + seconds, partial(self._answer, reply))

    def cancel(self, reply: _Reply) -> None:
        """End a wait without an answer."""
        if (timer := self._waiting.pop(reply, None)) is not None:
            timer.cancel()

    def answer_all(self) -> None:
        """End all waits."""
        for reply in list(self._waiting):
            self._answer(reply)

    def _answer(self, reply: _Reply) -> None:
        self.cancel(reply)
        wanted_ms = self._wanted.remaining_ms(self._clock.now())
        reply(pb.WatchQueueResponse(available=self._available, wanted_tags_ms=wanted_ms))
