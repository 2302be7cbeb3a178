"""What a queue's description says about its keys."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from heapq import nlargest
from operator import attrgetter
from typing import Final

from quorumlog.proto import client_pb2 as pb

LISTED_KEYS: Final = 10
"""Of each kind: those with the most waiting jobs, with the most running ones, and paused ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyCounts:
    """One key of a queue. `key` is its first 200 bytes, or None for the jobs without a key.

    `waiting` and `running` count its jobs, and are None unless the queue is fair. Jobs that wait for a retry are not
    counted. `paused_for` is the number of seconds until its pause ends, or 0.
    """

    key: bytes | None
    waiting: int | None
    running: int | None
    paused_for: float


def merge_keys(stats: Sequence[pb.QueueStats], *, is_fair: bool) -> tuple[KeyCounts, ...] | None:
    """Combine the keys that the partitions have listed, the busiest first. None if the user may not see them."""
    if any(one.hides_keys for one in stats):
        return None
    by_hash = defaultdict[int, list[pb.KeyStats]](list)
    for partition in stats:
        for listed in partition.keys:
            by_hash[listed.key_hash].append(listed)
    keys = [_combined(parts, is_fair=is_fair) for parts in by_hash.values()]
    chosen = set[KeyCounts]()
    for figure in map(attrgetter, ("waiting", "running", "paused_for")):
        chosen.update(nlargest(LISTED_KEYS, filter(figure, keys), key=figure))
    return tuple(sorted(filter(chosen.__contains__, keys), key=_load, reverse=True))


def _combined(parts: Sequence[pb.KeyStats], *, is_fair: bool) -> KeyCounts:
    return KeyCounts(
        key=parts[0].key if parts[0].HasField("key") else None,
        waiting=sum(part.waiting for part in parts) if is_fair else None,
        running=sum(part.running for part in parts) if is_fair else None,
        paused_for=max(part.paused_ms for part in parts) / 1000,
    )


def _load(counts: KeyCounts) -> tuple[int, int, float]:
    return counts.waiting or 0, counts.running or 0, counts.paused_for
