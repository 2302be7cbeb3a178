"""Which folds there are, where a scan does not tell."""

from unittest.mock import Mock

from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import state_key
from quorumlog.node.storage.kv.memory import MemoryStorage
from quorumlog.node.storage.log.snapshots import ASKED_MIN, find_snapshots


def test_the_first_fold_and_the_newest_ones_of_a_long_log_are_found_without_asking_for_every_index() -> None:
    storage, first, last = MemoryStorage(), 5, 10 * ASKED_MIN
    for index in (first, last // 2, last - 200, last - 100):
        storage.damage(Family.STATE, state_key(7, index), b"a fold")
    storage.scan = Mock(side_effect=StorageCorrupt("a block of other groups"))  # type: ignore[method-assign]
    assert find_snapshots(storage, 7, first, last) == ([first, last - 200, last - 100], "")
    storage.damage(Family.STATE, state_key(7, last - 200), None)
    storage.damage(Family.STATE, state_key(7, last - 100), None)
    assert find_snapshots(storage, 7, first, last) == ([first, last // 2], "")
