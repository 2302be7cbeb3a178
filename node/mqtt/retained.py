"""A node's copy of the retained messages."""

from __future__ import annotations

from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass
from heapq import nlargest
from itertools import islice
from typing import Final, NamedTuple
from zlib import crc32

from quorumlog.node.mqtt.messages import MESSAGE_BYTES, MqttMessage
from quorumlog.node.mqtt.reserve import USER_SHARE_MAX, UserShare, leaves_reserve
from quorumlog.node.util.mqtt_filters import Trie

LEVEL_BYTES: Final = 260
"""The memory of one node of the trie. Topics share their first levels, so this errs on the high side."""
SMALL_BYTES: Final = 512
"""A payload up to this size always stays in memory."""
PAYLOADS_PER_MEMORY: Final = 8
"""All payloads may take so many times the memory. There is a limit because a starting hub reads them all."""
WILLS_PER_MEMORY: Final = 1.5
KEPT_PER_MEMORY: Final = 2
"""Wills and the records of other producers are never refused, so they are kept up to so many times the memory."""
RELOAD_FULLNESS: Final = 0.8
LEFT_OUT_BYTES: Final = 256
LEFT_OUT_MIN: Final = 1024
"""It notes one topic that it has left out for each so many bytes of its memory, but at least so many topics."""
SWEEP_NODES: Final = 1024


class Stub(NamedTuple):
    """A message without its payload, which is on disk."""

    message: MqttMessage
    payload_bytes: int
    crc: int

    @classmethod
    def of(cls, message: MqttMessage) -> Stub:
        return cls(_with_payload(message, b""), len(message.payload), crc32(message.payload))

    def filled(self, payload: bytes) -> MqttMessage | None:
        """None if the payload is another message's."""
        is_own = len(payload) == self.payload_bytes and crc32(payload) == self.crc
        return _with_payload(self.message, payload) if is_own else None


Kept = MqttMessage | Stub


def message_of(kept: Kept) -> MqttMessage:
    return kept.message if isinstance(kept, Stub) else kept


def payload_crc(kept: Kept) -> int:
    return kept.crc if isinstance(kept, Stub) else crc32(kept.payload)


def _with_payload(message: MqttMessage, payload: bytes) -> MqttMessage:
    changed = copy(message)
    changed.payload = payload
    return changed


def payload_bytes_of(kept: Kept) -> int:
    return kept.payload_bytes if isinstance(kept, Stub) else len(kept.payload)


def _size_of(message: MqttMessage) -> int:
    return message.size_bytes + LEVEL_BYTES * (message.topic.count(b"/") + 1)


@dataclass(slots=True)
class RetainedUsage:
    """What some retained messages take."""

    count: int = 0
    size_bytes: int = 0
    """Their memory."""
    payload_bytes: int = 0
    """Their payloads, in memory or on disk."""


class Retained:
    """Once half of `size_bytes_max` is taken, larger payloads stay on disk. Near all of it, MQTT clients are refused
    by the rule of `leaves_reserve`.

    Invariant: `total` is the sum of `_by_owner`, whose entries each have at least one message.
    """

    def __init__(self, size_bytes_max: int) -> None:
        self.size_bytes_max = size_bytes_max
        self.total = RetainedUsage()
        self._left_out: set[int] = set()
        """The hashes of the topics whose message it had no memory for. Those are in `mqtt.retained` all the same."""
        self._forgotten = 0
        """How many more it has left out, without the memory to note even that. Only a new hub loads those."""
        self._payload_bytes_max = PAYLOADS_PER_MEMORY * size_bytes_max
        self._by_owner: dict[bytes, RetainedUsage] = {}
        """The empty name has the messages of 0.6, of clients without a login, and of other protocols."""
        self._oversized: dict[bytes, RetainedUsage] = {}
        """The owners that have more than one user's share, through messages that cannot be refused."""
        self._messages = Trie[Kept]()
        self._expiring = 0
        """How many of the messages have an expiry."""
        self._sweep: Iterator[Kept | None] = iter(())
        """The messages that `remove_expired` has yet to look at in this round."""

    @property
    def fullness(self) -> float:
        """1 at the limit."""
        return self._share_of(self.total)

    @property
    def left_out(self) -> int:
        """How many messages it lacks."""
        return len(self._left_out) + self._forgotten

    @property
    def can_load_more(self) -> bool:
        """Whether it has memory again for messages that it has left out."""
        return bool(self._left_out) and self.fullness < RELOAD_FULLNESS

    def has_left_out(self, topic: bytes) -> bool:
        return hash(topic) in self._left_out

    def take_over(self, loaded: Retained) -> None:
        """Add the messages that it had left out. `loaded` was given the whole history of their topics."""
        self._left_out = loaded._left_out
        self._forgotten += loaded._forgotten
        for kept in loaded._messages.of_all_topics():
            if kept is not None:
                self._messages.put(message_of(kept).topic, kept)
                self._count(kept, 1)

    def _share_of(self, usage: RetainedUsage) -> float:
        return max(usage.size_bytes / self.size_bytes_max, usage.payload_bytes / self._payload_bytes_max)

    def largest_owners(self, count: int) -> list[UserShare]:
        """Those who take most, the largest first."""
        largest = nlargest(count, self._by_owner.items(), key=lambda item: self._share_of(item[1]))
        return [UserShare(owner, usage.count, self._share_of(usage)) for owner, usage in largest]

    def apply(self, message: MqttMessage) -> bool:
        """Replace the topic's retained message. An empty payload only removes it. False if it was left out."""
        is_known = self.remove(message.topic)
        if not message.payload:
            return True
        size_bytes = self.total.size_bytes
        is_overfull = size_bytes > KEPT_PER_MEMORY * self.size_bytes_max
        if is_overfull and not (is_known or self._may_grow(message.owner, len(message.payload))):
            if len(self._left_out) < max(LEFT_OUT_MIN, self.size_bytes_max // LEFT_OUT_BYTES):
                self._left_out.add(hash(message.topic))
            else:
                self._forgotten += 1
            return False
        fits = len(message.payload) <= SMALL_BYTES or size_bytes + len(message.payload) <= self.size_bytes_max // 2
        kept = message if fits else Stub.of(message)
        self._messages.put(message.topic, kept)
        self._count(kept, 1)
        return True

    def remove(self, topic: bytes) -> bool:
        """Returns whether the topic had a message."""
        self._left_out.discard(hash(topic))
        if (old := self._messages.get(topic)) is not None:
            self._messages.delete(topic)
            self._count(old, -1)
        return old is not None

    def _count(self, kept: Kept, sign: int) -> None:
        message = message_of(kept)
        size_bytes = _size_of(message)
        own = self._by_owner.get(message.owner) or RetainedUsage()
        for usage in self.total, own:
            usage.count += sign
            usage.size_bytes += sign * size_bytes
            usage.payload_bytes += sign * payload_bytes_of(kept)
        self._expiring += sign * (message.expires_ms is not None)
        if own.count:
            self._by_owner[message.owner] = own
        else:
            del self._by_owner[message.owner]
        if self._share_of(own) > USER_SHARE_MAX:
            self._oversized[message.owner] = own
        else:
            self._oversized.pop(message.owner, None)

    def _may_grow(self, owner: bytes, payload_bytes: int) -> bool:
        """Whether an owner may add a message. What another has beyond one user's share is not held against it."""
        total_bytes: float = self.total.size_bytes + MESSAGE_BYTES
        total_payload_bytes: float = self.total.payload_bytes + payload_bytes
        for other, usage in self._oversized.items():
            if other != owner:
                total_bytes -= max(0, usage.size_bytes - USER_SHARE_MAX * self.size_bytes_max)
                total_payload_bytes -= max(0, usage.payload_bytes - USER_SHARE_MAX * self._payload_bytes_max)
        own = self._by_owner.get(owner) if owner else None  # nothing tells the ownerless apart, so they have no share
        own = own or RetainedUsage()
        has_memory = leaves_reserve(total=total_bytes, own=own.size_bytes, limit=self.size_bytes_max)
        return has_memory and leaves_reserve(
            total=total_payload_bytes, own=own.payload_bytes, limit=self._payload_bytes_max
        )

    def has_room(self, owner: bytes, topic: bytes, payload_bytes: int, properties_bytes: int) -> bool:
        """Even a full store takes a small replacement, or one whose payload is no larger than the one before."""
        if not payload_bytes or self._may_grow(owner, payload_bytes):
            return True
        if properties_bytes > SMALL_BYTES and not self._may_grow(owner, 0):  # they always stay in memory
            return False
        old = self._messages.get(topic)
        return old is not None and payload_bytes <= max(SMALL_BYTES, payload_bytes_of(old))

    def has_room_for_will(self, owner: bytes, topic: bytes, payload_bytes: int) -> bool:
        """A will may exceed the limit, because its client must connect, and must not stay "online" when it is gone."""
        return self.fullness < WILLS_PER_MEMORY or self.has_room(owner, topic, payload_bytes, 0)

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

    def all_in_order(self, after: bytes) -> Iterator[Kept | None]:
        """Like `matching_in_order` for `#`, but with the topics that begin with `$`."""
        first = after.partition(b"/")[0]
        for level in sorted(one for one in self._messages.first_levels() if one >= first):
            yield from self._messages.of_topics_in_order(level + b"/#", after)
