"""The keys that may wait in one partition, as its leader has read them from the log. They are in memory only."""

from collections import OrderedDict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from quorumlog.common.queues.key_hashes import hash_of_key
from quorumlog.node.metadata.key_placement import PARTITIONERS, KeyHash, fits


class KeyStretch(NamedTuple):
    """What some consecutive records say about their keys."""

    end_offset: int
    last_offsets: dict[int, int]
    """By `hash_of_key`: the offset of the key's last record. Ascending."""
    misfits: list[KeyHash]
    """The hashes that would have put one of the keys into another partition."""


def summarize(last_offsets: Mapping[bytes, int], end_offset: int, partition: int, partitions: int) -> KeyStretch:
    """`last_offsets` has the offset of each key's last record."""
    ascending = sorted(last_offsets, key=last_offsets.__getitem__)
    hashed = {hash_of_key(key): last_offsets[key] for key in ascending}
    return KeyStretch(end_offset, hashed, misfits_of(ascending, partition, partitions))


def misfits_of(keys: Collection[bytes], partition: int, partitions: int) -> list[KeyHash]:
    """The hashes that put one of these keys into another partition."""
    return [one for one in PARTITIONERS if not fits(one, keys, partition, partitions)]


class WaitingKeys:
    """The keys from `start` to `end_offset`. A *floor* is an offset below which all messages are settled."""

    def __init__(self, start: int) -> None:
        self.start = start
        """Keys whose last record is below this offset are forgotten."""
        self.end_offset = start
        """Where reading goes on."""
        self.last_offsets: OrderedDict[int, int] = OrderedDict()
        """As in `KeyStretch`."""
        self._misfit_ends = dict.fromkeys(PARTITIONERS, 0)
        """For each hash: the end of the last stretch that it did not fit."""

    def add(self, stretch: KeyStretch) -> None:
        """Take the records that follow `end_offset`."""
        self.end_offset = stretch.end_offset
        for key, offset in stretch.last_offsets.items():
            self.last_offsets[key] = offset
            self.last_offsets.move_to_end(key)
        self._misfit_ends.update(dict.fromkeys(stretch.misfits, stretch.end_offset))

    def forget(self, below: int, keys_max: int) -> None:
        """Drop the keys below an offset, and the oldest ones beyond `keys_max`."""
        self.start = max(self.start, below)
        self.end_offset = max(self.end_offset, below)
        while self.last_offsets:
            key, offset = next(iter(self.last_offsets.items()))
            if offset >= self.start and len(self.last_offsets) <= keys_max:
                return
            self.start = max(self.start, offset + 1)
            del self.last_offsets[key]

    def fitting(self, floor: int) -> list[KeyHash]:
        """The hashes that put all keys here that were read from the floor on."""
        return [one for one, end in self._misfit_ends.items() if end <= floor]
