"""The subscriptions and assignments that consumers embed in the classic protocol.

Every version begins with the fields read here. Clients may send any bytes, so unreadable ones count as empty.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import Final

from quorumlog.proto.internal_pb2 import ClassicMember

CONSUMER: Final = "consumer"
"""The protocol type of consumers. Kafka Connect and others have their own, with other contents."""

_ITEMS_MAX: Final = 20_000
_NO_USER_DATA: Final = struct.pack(">i", 0)


def metadata_of(member: ClassicMember, protocol: str) -> bytes:
    """What a member sent for one of its assignors."""
    return next((one.metadata for one in member.protocols if one.name == protocol), b"")


def decode_subscription(data: bytes) -> list[str]:
    """The topics, sorted."""
    return sorted(_decode(data, with_partitions=False))


def decode_assignment(data: bytes) -> dict[str, tuple[int, ...]]:
    """The partitions by topic."""
    return _decode(data, with_partitions=True)


def _decode(data: bytes, *, with_partitions: bool) -> dict[str, tuple[int, ...]]:
    topics: dict[str, tuple[int, ...]] = {}
    try:
        (items,), at = struct.unpack_from(">2xI", data), 6
        for _ in range(items):
            (size,) = struct.unpack_from(">H", data, at)
            (name,) = struct.unpack_from(f"{size}s", data, at + 2)
            at += 2 + size
            count = 0
            if with_partitions:
                (count,) = struct.unpack_from(">I", data, at)
                at += 4
            items += count
            if items > _ITEMS_MAX:
                return {}
            topics[name.decode()] = struct.unpack_from(f">{count}I", data, at)
            at += 4 * count
    except (struct.error, UnicodeDecodeError):
        return {}
    return topics


def encode_subscription(topics: Sequence[str]) -> bytes:
    """In version 0."""
    return struct.pack(">hi", 0, len(topics)) + b"".join(map(_string, topics)) + _NO_USER_DATA


def encode_assignment(topics: Mapping[str, Sequence[int]]) -> bytes:
    """In version 0."""
    rows = (_string(name) + struct.pack(f">i{len(each)}i", len(each), *each) for name, each in topics.items())
    return struct.pack(">hi", 0, len(topics)) + b"".join(rows) + _NO_USER_DATA


def _string(text: str) -> bytes:
    encoded = text.encode()
    return struct.pack(">h", len(encoded)) + encoded
