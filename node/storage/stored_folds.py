"""Which folds of a group the database has, as far as they can be read."""

from __future__ import annotations

from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.storage.interface import Family, Storage
from quorumlog.node.storage.keys import index_of_log_key, state_key


def find_folds(storage: Storage, group_id: int, first: int, last: int) -> tuple[list[int], str]:
    """Indexes of the folds at `first` to `last`, both inclusive, and why one may be hidden; empty where none is.

    Raises StorageFailed.
    """
    try:
        rows = storage.scan(Family.STATE, state_key(group_id, first), state_key(group_id, last + 1))
        return sorted({index_of_log_key(key) for key, _ in rows}), ""
    except StorageCorrupt:
        pass  # perhaps in a block of other groups
    # To ask for every index costs less than to apply the entries again that a fold spares.
    indexes, unreadable = [], ""
    for index in range(first, last + 1):
        try:
            if storage.get(Family.STATE, state_key(group_id, index)) is not None:
                indexes.append(index)
        except StorageCorrupt as error:
            unreadable = str(error)
    return indexes, unreadable
