"""Which partitions a lookup must ask for a key, and whose answer counts.

A key is where the default partitioner puts it, unless another partitioner wrote it or partitions were added since.
Each answer says whether its partition holds such misplaced keys.
"""

from collections.abc import Collection, Iterable
from math import inf
from typing import Any, NamedTuple

from quorumlog.proto.murmur2 import partition_for_key
from quorumlog.records import Record

PROBES_PER_SECOND = 10
"""Limits how often lookups that find their keys ask the other partitions whether they hold keys that
hash to another partition.
"""


class Latest(NamedTuple):
    """What one partition has for a key. No record, but a time, means that it was deleted there."""

    record: Record[Any, Any] | None
    appended_ms: int = 0


Rows = dict[bytes, Latest]
Answers = dict[int, Rows]
Found = dict[bytes, Record[Any, Any] | None]


class KeyPlaces:
    """What a client knows of one topic, while it has this many partitions."""

    def __init__(self, topic_id: bytes, partitions: int) -> None:
        self.topic_id = topic_id
        self.partitions = partitions
        self.with_misplaced_keys: set[int] = set()
        """The partitions that hold keys which hash to another partition."""
        self._checked_at = -inf

    def checked(self, now: float) -> None:
        """All partitions have been asked."""
        self._checked_at = now

    @property
    def is_checked(self) -> bool:
        """Whether all partitions were ever asked."""
        return self._checked_at > -inf

    def is_due(self, now: float) -> bool:
        """Whether they should be asked again."""
        return now >= self._checked_at + max(1.0, self.partitions / PROBES_PER_SECOND)

    def keys_by_partition(self, keys: Collection[bytes], misplaced: Iterable[int]) -> dict[int, list[bytes]]:
        """The keys that each partition may hold. Those in `misplaced` may hold all."""
        own: dict[int, list[bytes]] = {}
        for key in keys:
            own.setdefault(partition_for_key(key, self.partitions), []).append(key)
        return own | {partition: list(keys) for partition in sorted(misplaced)}


def newest(keys: Iterable[bytes], answers: Answers) -> Found:
    """Return each key's record that was appended last. At the same millisecond, the higher partition is the newer."""
    best = dict.fromkeys(keys, Latest(None, -(2**63)))
    for _, rows in sorted(answers.items()):
        for key, row in rows.items():
            if (row.record or row.appended_ms) and row.appended_ms >= best[key].appended_ms:
                best[key] = row
    return {key: row.record for key, row in best.items()}
