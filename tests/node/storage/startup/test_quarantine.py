"""A replica is salvaged from a RocksDB in quarantine, which is not touched by that."""

import shutil
from pathlib import Path

import pytest

from quorumlog.node.broker.repair.quarantine import NothingToTake, Salvaged
from quorumlog.node.metadata.topics import HostedGroup
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import MetaRow, all_groups_range, group_of_key, meta_key
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.node.storage.startup.quarantine import ScratchCopies
from quorumlog.proto import internal_pb2
from tests.node.storage.startup.databases import fill

FOLDER = "quarantine/0001-wiped"
TOPIC_ID = b"t" * 16
LATER = b"written later"


@pytest.fixture
def group(tmp_path: Path) -> HostedGroup:
    """In FOLDER as after a kill: in a table, and with more behind it in the write-ahead log."""
    storage = RocksStorage(tmp_path / "live")
    fill(storage, bytes(16))
    group_id = min(group_of_key(key) for key, _ in storage.scan(Family.META, *all_groups_range()))
    descriptor = internal_pb2.ReplicaDescriptor(group_id=group_id, topic="t", topic_id=TOPIC_ID, voters=[1])
    for key, value in ((meta_key(group_id, MetaRow.REPLICA), descriptor.SerializeToString()), (b"\x7f", LATER)):
        storage.flush()
        batch = storage.new_batch()
        batch.put(Family.META, key, value)
        storage.write(batch)
    storage.sync()
    shutil.copytree(tmp_path / "live", tmp_path / FOLDER / "db")
    storage.close()
    shutil.rmtree(tmp_path / "live")
    return HostedGroup(group_id, "t", TOPIC_ID, 0, (), (), 0, settled=True, settled_era=0)


def files_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("harm", ["none", "a flipped bit in the write-ahead log", "no manifest"])
def test_nothing_in_the_data_folder_is_different_afterwards(tmp_path: Path, group: HostedGroup, harm: str) -> None:
    database = tmp_path / FOLDER / "db"
    if harm == "no manifest":
        (database / "CURRENT").unlink()
    elif harm != "none":
        (wal,) = [path for path in database.glob("*.log") if LATER in path.read_bytes()]
        wal.write_bytes(wal.read_bytes().replace(LATER, LATER.upper()))
    before = files_in(tmp_path)
    salvaged = Salvaged(ScratchCopies(tmp_path, RocksStorage), group, "", ())
    assert StoredRaftLog(salvaged.storage, group.group_id).last_index() > 0
    salvaged.close()
    assert files_in(tmp_path) == before


def test_what_operators_keep_there_is_not_in_the_way(tmp_path: Path, group: HostedGroup) -> None:
    (tmp_path / "quarantine/notes").mkdir()
    (tmp_path / "quarantine/notes/db").write_text("the one of Monday")
    salvaged = Salvaged(ScratchCopies(tmp_path, RocksStorage), group, "", ())
    salvaged.close()
    assert salvaged.folder == FOLDER


@pytest.mark.slow
def test_a_disk_without_room_is_told_how_much_it_needs(
    tmp_path: Path, group: HostedGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ScratchCopies, "free_bytes", lambda _: 64 << 20)
    with pytest.raises(NothingToTake, match=f"the replica in {FOLDER} needs 64 MiB free on the disk"):
        Salvaged(ScratchCopies(tmp_path, RocksStorage), group, "", ())
    assert [path.name for path in tmp_path.iterdir()] == ["quarantine"]
