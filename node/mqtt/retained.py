"""A node's copy of the retained messages."""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from itertools import islice
from typing import Final, NamedTuple
from zlib import crc32

from quorumlog.node.mqtt.messages import Message
from quorumlog.node.util.mqtt_filters import Trie

LEVEL_BYTES: Final = 260
"""The memory of one node of the trie. Topics share their first levels, so this errs on the high side."""
SMALL_BYTES: Final = 512
"""A payload up to this size always stays in memory."""
PAYLOADS_PER_MEMORY: Final = 8
"""All payloads may take so many times the memory. There is a limit because a starting hub reads them all."""
SWEEP_NODES: Final = 1024


class Stub(NamedTuple):
    """A message without its payload, which is on disk."""

    message: Message
    payload_bytes: int
    crc: int

    @classmethod
    def of(cls, message: Message) -> Stub:
        return cls(_with_payload(message, b""), len(message.payload), crc32(message.payload))

    def filled(self, payload: bytes) -> Message | None:
        """None if the payload is another message's."""
        is_own = len(payload) == self.payload_bytes and crc32(payload) == self.crc
        return _with_payload(self.message, payload) if is_own else None


Kept = Message | Stub


def message_of(kept: Kept) -> Message:
    return kept.message if isinstance(kept, Stub) else kept


def payload_crc(kept: Kept) -> int:
    return kept.crc if isinstance(kept, Stub) else crc32(kept.payload)


def _with_payload(message: Message, payload: bytes) -> Message:
    changed = copy(message)
    changed.payload = payload
    return changed


def _payload_bytes(kept: Kept) -> int:
    return kept.payload_bytes if isinstance(kept, Stub) else len(kept.payload)


def _size_of(message: Message) -> int:
    return message.size_bytes + LEVEL_BYTES * (message.topic.count(b"/") + 1)


class Retained:
    """Once half of `size_bytes_max` is taken, larger payloads stay on disk. Beyond all of it, MQTT clients are refused.
    Other producers are not, so new topics are kept up to twice as much.
    """

    def __init__(self, size_bytes_max: int) -> None:
        self.size_bytes_max = size_bytes_max
        self.count = 0
        self.size_bytes = 0
        self.payload_bytes = 0
        self._messages = Trie[Kept]()
        self._expiring = 0
        self._sweep: Iterator[Kept | None] = iter(())

    @property
    def fullness(self) -> float:
        """1 at the limit."""
        return max(self.size_bytes, self.payload_bytes / PAYLOADS_PER_MEMORY) / self.size_bytes_max

    def apply(self, message: Message) -> bool:
        """Replace the topic's retained message. An empty payload only removes it. False if it was left out."""
        is_known = self.remove(message.topic)
        if not message.payload:
            return True
        if not is_known and self.size_bytes > 2 * self.size_bytes_max:
            return False
        fits = len(message.payload) <= SMALL_BYTES or self.size_bytes + len(message.payload) <= self.size_bytes_max // 2
        self._messages.put(message.topic, kept := message if fits else Stub.of(message))
        self._count(kept, 1)
        return True

    def remove(self, topic: bytes) -> bool:
        """Returns whether the topic had a message."""
        if (old := self._messages.get(topic)) is not None:
            self._messages.delete(topic)
            self._count(old, -1)
        return old is not None

    def _count(self, kept: Kept, sign: int) -> None:
        self.count += sign
        self.size_bytes += sign * _size_of(message := message_of(kept))
        self.payload_bytes += sign * _payload_bytes(kept)
        self._expiring += sign * (message.expires_ms is not None)

    def has_room(self, topic: bytes, payload_bytes: int, properties_bytes: int) -> bool:
        """Even a full store takes a small replacement, or one whose payload is no larger than the one before."""
        if not payload_bytes or (
            self.size_bytes < self.size_bytes_max
            and self.payload_bytes + payload_bytes <= PAYLOADS_PER_MEMORY * self.size_bytes_max
        ):
            return True
        if properties_bytes > SMALL_BYTES and self.size_bytes >= self.size_bytes_max:  # they always stay in memory
            return False
        return (old := self._messages.get(topic)) is not None and payload_bytes <= max(SMALL_BYTES, _payload_bytes(old))

    def remove_expired(self, now_ms: int) -> None:
        """Look at the next few messages."""
        if self._expiring:
            if not (some := list(islice(self._sweep, SWEEP_NODES))):
                self._sweep = self._messages.of_all_topics()
            for message in (message_of(one) for one in some if one is not None):
                if message.has_expired(now_ms):
                    self.remove(message.topic)

    def get(self, topic: bytes) -> Kept | None:
        return self._messages.get(topic)

    def matching_in_order(self, pattern: bytes, after: bytes) -> Iterator[Kept | None]:
        """See `Trie.of_topics_in_order`."""
        return self._messages.of_topics_in_order(pattern, after)

    def matching(self, pattern: bytes) -> Iterator[Kept | None]:
        """See `Trie.of_topics`."""
        return self._messages.of_topics(pattern)
