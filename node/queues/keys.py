"""What a queue that is ordered by key knows about each key. It is in the leader's memory only."""

from collections import OrderedDict
from collections.abc import Iterator
from typing import Final

from quorumlog.node.queues.replicated.message import QueueMessage

COVERED_KEYS_MAX: Final = 1 << 16
"""The most covered keys remembered for a partition. A key that is not remembered runs once more."""


class KeyOrder:
    """The open messages of each key in the order of their delivery, as a circular linked list."""

    def __init__(self) -> None:
        self.first: dict[int, QueueMessage] = {}
        """By key hash."""
        self._next: dict[QueueMessage, QueueMessage] = {}
        """A message that has been alone with its key has no links."""
        self._previous: dict[QueueMessage, QueueMessage] = {}

    def last(self, key_hash: int) -> QueueMessage:
        first = self.first[key_hash]
        return self._previous.get(first, first)

    def has_others(self, messages: list[QueueMessage]) -> bool:
        """Whether one of these messages shares its key with another."""
        links = self._next
        return bool(links) and any(links.get(message, message) is not message for message in messages)

    def add(self, message: QueueMessage) -> bool:
        """Insert it at the end. Returns whether it is the first of its key."""
        if (first := self.first.setdefault(message.key_hash, message)) is not message:
            self.insert(message, self._previous.get(first, first))
        return first is message

    def insert(self, message: QueueMessage, after: QueueMessage) -> None:
        following = self._next.get(after, after)
        self._next[message] = following
        self._previous[following] = message
        self._next[after] = message
        self._previous[message] = after

    def move_to_front(self, message: QueueMessage) -> None:
        """It must not be the first of its key."""
        self.remove(message)
        self.add(message)
        self.first[message.key_hash] = message  # in a circle, the last one is before the first

    def remove(self, message: QueueMessage) -> bool:
        """Returns whether its key has other messages."""
        previous = self._previous.pop(message, message)
        following = self._next.pop(message, message)
        if following is message:
            del self.first[message.key_hash]
            return False
        self._next[previous] = following
        self._previous[following] = previous
        if self.first[message.key_hash] is message:
            self.first[message.key_hash] = following
        return True

    def messages(self, key_hash: int) -> Iterator[QueueMessage]:
        """Messages may be added during the iteration, but not removed."""
        first = self.first.get(key_hash)
        message = first
        while message is not None:
            yield message
            message = None if self._next.get(message, first) is first else self._next[message]


class CoveredKeys:
    """With `coalesce`: for each key, the offset below which an ack has covered its messages in the backlog."""

    def __init__(self) -> None:
        self.ends: OrderedDict[int, int] = OrderedDict()

    def add(self, key_hash: int, end: int) -> None:
        if self.ends.pop(key_hash, 0) or len(self.ends) < COVERED_KEYS_MAX:
            self.ends[key_hash] = end

    def covers(self, message: QueueMessage) -> bool:
        return message.offset < self.ends.get(message.key_hash, 0)

    def prune(self, backlog_start: int) -> None:
        while self.ends and next(iter(self.ends.values())) <= backlog_start:
            self.ends.popitem(last=False)
