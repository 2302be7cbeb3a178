"""How many jobs each key of a fair queue has running, and whether it may start another."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from quorumlog.node.queues.replicated.message import Pause, QueueMessage, Status
from quorumlog.node.queues.throttle import UNLIMITED

NO_KEY: Final = 0
"""Stands for the key hash of the messages without a key. They share one turn, and have no limit."""


def key_of(message: QueueMessage) -> int:
    """The hash of its key, or NO_KEY."""
    return message.key_hash or message.fair_hash


class RunningKeys:
    """Follows the open messages of one partition. Keys are given by their hash."""

    def __init__(self) -> None:
        self.counts: dict[int, int] = {}
        """By key: how many of its messages are leased. None is zero."""
        self.changed: set[int] = set()
        """The keys whose count, or whose answer from `allows`, may have changed. `Turns` empties it."""
        self._limit = UNLIMITED
        """The queue's `max_running_per_key`."""
        self._pauses = Counter[int]()
        """By key: how many of its delayed messages pause it. None is zero."""

    def set_limit(self, limit: int) -> None:
        """Leases beyond a lowered limit go on."""
        self._limit = limit
        self.changed.update(self.counts)

    def allows(self, key: int) -> bool:
        """Whether a key may have another lease."""
        return (key == NO_KEY or self.counts.get(key, 0) < self._limit) and key not in self._pauses

    def on_moved(self, key: int, message: QueueMessage, source: Status, target: Status) -> None:
        """An open message of this key changes its status."""
        if source is Status.LEASED:
            self.on_ended((message,))
        elif source is Status.DELAYED and message.pause is Pause.KEY:
            self._pauses[key] -= 1
            if not self._pauses[key]:
                del self._pauses[key]
        if target is Status.LEASED:
            self.counts[key] = self.counts.get(key, 0) + 1
        elif target is Status.DELAYED and message.pause is Pause.KEY:
            self._pauses[key] += 1
        self.changed.add(key)

    def on_ended(self, leased: Iterable[QueueMessage]) -> None:
        """The leases of these messages have ended."""
        counts = self.counts
        for message in leased:
            key = key_of(message)
            if count := counts.pop(key) - 1:
                counts[key] = count
            self.changed.add(key)
