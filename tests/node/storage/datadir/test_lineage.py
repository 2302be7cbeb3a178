"""What a database remembers of the processes that have told peers of it."""

from quorumlog.node.storage.datadir.lineage import ANCESTORS_MAX, continue_lineage, enter_lineage
from quorumlog.node.storage.datadir.watermark import NEVER_REPAIRED
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.memory import MemoryStorage
from quorumlog.proto import internal_pb2


def start(
    storage: MemoryStorage, session_id: int = 0, promised: int = 0, repair_id: bytes = NEVER_REPAIRED
) -> internal_pb2.Lineage:
    """Open the database and write to it, as a process that meets peers if it is named."""
    batch = storage.new_batch()
    lineage = continue_lineage(storage, batch, repair_id, promised)
    if session_id:
        enter_lineage(batch, lineage, session_id)
    batch.put(Family.LOG, b"k", b"entry")
    storage.write(batch)
    return lineage


def test_the_next_process_says_what_each_has_left_behind() -> None:
    storage = MemoryStorage()
    start(storage, session_id=5)
    left = storage.sequence_number()
    newest = start(storage, promised=70).ancestors[-1]
    assert (newest.session_id, newest.sequence, int.from_bytes(newest.promised, "big")) == (5, left, 70)


def test_processes_that_meet_nobody_change_nothing_in_that() -> None:
    storage = MemoryStorage()
    start(storage, session_id=5)
    lineages = [start(storage, promised=promised) for promised in range(70, 70 + 2 * ANCESTORS_MAX)]
    assert all(lineage == lineages[0] for lineage in lineages)


def test_the_oldest_are_forgotten() -> None:
    storage = MemoryStorage()
    for session_id in range(1, 100):
        start(storage, session_id)
    assert [one.session_id for one in start(storage).ancestors] == list(range(100 - ANCESTORS_MAX, 100))


def test_under_another_repair_id_it_begins_anew() -> None:
    storage = MemoryStorage()
    start(storage, session_id=5)
    found = storage.sequence_number()
    (first,) = start(storage, repair_id=b"r" * 16).ancestors
    assert (first.session_id, first.sequence) == (0, found)
