"""Finds the readable snapshots of a Raft group in the database."""

from __future__ import annotations

from typing import Final

from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.storage.kv.interface import Family, Storage
from quorumlog.node.storage.kv.keys import index_of_log_key, state_key

ASKED_MIN: Final = 1 << 15
"""Indexes at the end of a log that are asked for one by one; further back only until there is a snapshot."""


def find_snapshots(storage: Storage, group_id: int, first: int, last: int) -> tuple[list[int], str]:
    """Indexes of the snapshots at `first` to `last`, both inclusive, and why one may be hidden; empty where none is.

    Beside damage, those in the midst of a long log are left out: it is then cut later than it might be.

    Raises StorageFailed.
    """
    try:
        rows = storage.scan(Family.STATE, state_key(group_id, first), state_key(group_id, last + 1))
        return sorted({index_of_log_key(key) for key, _ in rows}), ""
    except StorageCorrupt:
        pass  # perhaps in a block of other groups
    indexes: list[int] = []
    unreadable, index = "", last
    while index >= first:
        try:
            if storage.get(Family.STATE, state_key(group_id, index)) is not None:
                indexes.append(index)
        except StorageCorrupt as error:
            unreadable = str(error)
        enough = indexes and first < index <= last - ASKED_MIN
        index = first if enough else index - 1
    return indexes[::-1], unreadable
