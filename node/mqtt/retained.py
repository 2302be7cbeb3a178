"""A node's copy of the retained messages."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from quorumlog.node.mqtt.messages import Message
from quorumlog.node.util.mqtt_filters import Trie

LEVEL_BYTES: Final = 260
"""The memory of one node of the trie. Topics share their first levels, so this errs on the high side."""


def _size_of(message: Message | None) -> int:
    return 0 if message is None else message.size_bytes + LEVEL_BYTES * (message.topic.count(b"/") + 1)


class Retained:
    """MQTT clients are refused beyond `size_bytes_max`. Other producers are not, so twice as much is kept at most."""

    def __init__(self, size_bytes_max: int) -> None:
        self.size_bytes_max = size_bytes_max
        self.count = self.size_bytes = 0
        self.left_out = 0
        """How many messages were not kept for lack of memory."""
        self._messages = Trie[Message]()

    def apply(self, message: Message) -> None:
        """Replace the topic's retained message. An empty payload only removes it."""
        self.remove(message.topic)
        if message.payload and self.size_bytes + _size_of(message) > 2 * self.size_bytes_max:
            self.left_out += 1
        elif message.payload:
            self._messages.put(message.topic, message)
            self.count += 1
            self.size_bytes += _size_of(message)

    def remove(self, topic: bytes) -> None:
        if (old := self._messages.get(topic)) is not None:
            self._messages.delete(topic)
            self.count -= 1
            self.size_bytes -= _size_of(old)

    def has_room(self, topic: bytes, payload_bytes: int) -> bool:
        """Even a full store takes a message that is no larger than the one that it replaces."""
        if self.size_bytes + payload_bytes <= self.size_bytes_max or not payload_bytes:
            return True
        return (old := self._messages.get(topic)) is not None and payload_bytes <= len(old.payload)

    def matching(self, pattern: bytes) -> Iterator[Message | None]:
        """See `Trie.of_topics`."""
        return self._messages.of_topics(pattern)
