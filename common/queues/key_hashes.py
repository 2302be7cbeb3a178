"""How queues and their workers name a record's key."""

from hashlib import blake2b
from typing import Final

from quorumlog.proto import client_pb2 as pb

NO_KEY: Final = 0
"""Stands for the key hash of the messages without a key. They share one turn and one pause, and have no limit."""


def hash_of_key(key: bytes) -> int:
    """The 64 bits that stand for a key. They are odd, and so never 0."""
    return int.from_bytes(blake2b(key, digest_size=8).digest()) | 1


def key_hash_of(record: pb.Record) -> int:
    """The hash of its key, or NO_KEY. An empty key is a key."""
    return hash_of_key(record.key) if record.HasField("key") else NO_KEY
