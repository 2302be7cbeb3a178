"""Which processes come with less than their data folders have held, and what a node remembers and tells of that."""

import pytest

from quorumlog.node.broker.repair.rollback_detection import RollbackDetector, Statement, refuse_older_copy
from quorumlog.node.storage.datadir.lineage import continue_lineage
from quorumlog.node.storage.datadir.watermark import NEVER_REPAIRED, encode_promised
from quorumlog.node.storage.kv.interface import Family, Storage
from quorumlog.node.storage.kv.keys import NODE_WIDE, MetaRow, meta_key
from quorumlog.node.storage.kv.memory import MemoryStorage
from quorumlog.proto import internal_pb2, peer_pb2

FIRST, SECOND, THIRD = (letter * 16 for letter in (b"1", b"2", b"3"))


def hello(
    *ancestors: tuple[int, int, int],
    repair_id: bytes = SECOND,
    forgotten: int = 0,
    session_id: int = 9,
    incarnation: bytes = b"i",
) -> peer_pb2.Hello:
    """Each ancestor is (session, sequence, promised)."""
    lineage = internal_pb2.Lineage(repair_id=repair_id, forgotten=forgotten)
    for session, sequence, promised in ancestors:
        lineage.ancestors.add(session_id=session, sequence=sequence, promised=encode_promised(promised))
    return peer_pb2.Hello(
        node_id=2, incarnation=incarnation, session_id=session_id, lineage=lineage.SerializeToString()
    )


def known() -> internal_pb2.PeerFolder:
    return internal_pb2.PeerFolder(
        node_id=2,
        incarnation=b"i",
        sessions=[5, 6, 7],
        processes=20,
        repair_id=SECOND,
        sequence=500,
        promised=encode_promised(300),
        former_repair_ids=[FIRST],
    )


@pytest.mark.parametrize(
    ("comes", "older", "votes_forgotten"),
    [
        pytest.param(hello((6, 400, 300), (7, 500, 300)), False, False, id="as it was"),
        pytest.param(hello((7, 501, 301), (8, 600, 400)), False, False, id="with more"),
        pytest.param(hello((7, 500, 300), (8, 20, 300)), False, False, id="with a copy that has less"),
        pytest.param(hello((7, 499, 300)), True, False, id="an older database"),
        pytest.param(hello((7, 499, 299)), True, True, id="an older database, older votes"),
        pytest.param(hello((7, 500, 299)), True, True, id="older votes"),
        pytest.param(hello((7, 499, 300), (8, 600, 400)), True, False, id="an older database that has grown"),
        pytest.param(hello((6, 400, 300), (8, 600, 400)), True, False, id="one from before the last process"),
        pytest.param(hello((6, 400, 299), (8, 600, 400)), True, True, id="one from before that, older votes"),
        pytest.param(hello((20, 9, 300), forgotten=21), False, False, id="after more processes than it names"),
        pytest.param(hello((1, 900, 300), forgotten=3), True, False, id="one from before all that are known"),
        pytest.param(hello((0, 10, 300), (6, 900, 300), repair_id=FIRST), True, False, id="from before a repair"),
        pytest.param(hello((0, 10, 300), repair_id=THIRD), False, False, id="after a repair"),
        pytest.param(hello((0, 10, 299), repair_id=THIRD), True, True, id="after a repair, older votes"),
        pytest.param(hello((6, 400, 299), session_id=7), False, False, id="the same process once more"),
        pytest.param(hello((0, 10, 0), incarnation=b"j"), False, False, id="another incarnation"),
        pytest.param(peer_pb2.Hello(node_id=2, incarnation=b"i"), False, False, id="a release that tells nothing"),
    ],
)
def test_what_has_held_more_before_is_turned_away(comes: peer_pb2.Hello, older: bool, votes_forgotten: bool) -> None:
    refusal = refuse_older_copy(known(), comes) or peer_pb2.Refusal()
    assert (refusal.older_copy, refusal.votes_forgotten) == (older, votes_forgotten)


def hear(rollback_detector: RollbackDetector, process: peer_pb2.Hello, sequence: int, promised: int = 300) -> None:
    """A process is let in, and tells what is durable."""
    assert rollback_detector.refuse(process) is None
    rollback_detector.welcome(process)
    rollback_detector.hear(2, process.session_id, sequence, encode_promised(promised))


def test_a_copy_from_before_a_repair_is_older_however_much_it_has() -> None:
    rollback_detector = RollbackDetector(MemoryStorage())
    hear(rollback_detector, hello((0, 10, 300), repair_id=FIRST, session_id=1), 600)
    hear(rollback_detector, hello((0, 0, 300), session_id=2), 100)
    assert rollback_detector.refuse(hello((0, 10, 300), (1, 900, 300), repair_id=FIRST, session_id=3)) is not None
    assert rollback_detector.refuse(hello((0, 0, 300), (2, 100, 300), session_id=3)) is None


def test_a_hello_that_comes_after_that_of_the_next_process_changes_nothing() -> None:
    rollback_detector = RollbackDetector(MemoryStorage())
    hear(rollback_detector, hello((0, 0, 300), (1, 100, 300), session_id=2), 200)
    rollback_detector.welcome(hello((0, 0, 300), session_id=1))
    assert rollback_detector.refuse(hello((0, 0, 300), (1, 100, 300), session_id=2)) is None


def test_what_a_node_remembers_outlives_it() -> None:
    storage = MemoryStorage()
    rollback_detector = RollbackDetector(storage)
    hear(rollback_detector, hello((0, 10, 300), session_id=1), 600)
    batch = storage.new_batch()
    rollback_detector.tick(batch)
    storage.write(batch)
    again = RollbackDetector(storage)
    assert again.refuse(hello((0, 10, 300), (1, 599, 300))) is not None
    assert again.refuse(hello((0, 10, 300), (1, 600, 300))) is None


def test_a_row_that_counts_otherwise_refuses_nobody() -> None:
    storage = MemoryStorage()
    former = internal_pb2.PeerFolders(peers=[internal_pb2.PeerFolder(node_id=2, incarnation=b"i", sequence=900)])
    batch = storage.new_batch()
    batch.put(Family.META, meta_key(NODE_WIDE, MetaRow.PEERS)[:-1] + b"\x83", former.SerializeToString())
    storage.write(batch)
    hear(RollbackDetector(storage), hello((0, 10, 300)), 600)


def test_without_news_nothing_is_written() -> None:
    rollback_detector = RollbackDetector(MemoryStorage())
    hear(rollback_detector, hello((0, 10, 300)), 600)
    written = []
    for _ in range(2):
        batch = MemoryStorage().new_batch()
        rollback_detector.tick(batch)
        written.append(not batch.is_empty())
    assert written == [True, False]


def lineage_of(storage: Storage) -> internal_pb2.Lineage:
    return continue_lineage(storage, storage.new_batch(), NEVER_REPAIRED, 300)


def test_a_process_tells_nothing_before_its_folder_remembers_it() -> None:
    storage = MemoryStorage()
    statement = Statement(storage, lineage_of(storage), session_id=5)
    before = storage.sequence_number()
    statement.on_synced(before, 300)
    batch = storage.new_batch()
    needed = statement.begin(batch)
    statement.on_synced(before, 300)  # of a sync that began before the batch was written
    assert statement.sequence == 0
    storage.write(batch)
    assert storage.sequence_number() == needed
    statement.on_synced(needed, 300)
    assert (statement.sequence, statement.promised) == (needed, encode_promised(300))
    assert [one.session_id for one in lineage_of(storage).ancestors] == [0, 5]
