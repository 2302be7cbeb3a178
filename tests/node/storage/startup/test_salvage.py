"""What can be read of a damaged database is copied into a new one; what is copied is right, and counts for no more than
it may."""

import os
import random
import shutil
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from quorumlog.node.errors import StorageCorrupt, StorageFailed
from quorumlog.node.replica.snapshots import SnapshotStore
from quorumlog.node.storage.datadir.database import (
    COPY_NAME,
    DATABASE_NAME,
    DatabaseFolder,
    MemoryDatabase,
    StorageOpener,
)
from quorumlog.node.storage.datadir.files import DataFolder
from quorumlog.node.storage.datadir.identity import Founder, Founding, save_identity
from quorumlog.node.storage.datadir.memory_files import MemoryFileSystem, SimulatedCrash
from quorumlog.node.storage.datadir.opened import NodeState, Opened, Severity
from quorumlog.node.storage.datadir.repair_flags import is_whole
from quorumlog.node.storage.datadir.votes import VoteRecord
from quorumlog.node.storage.kv.blob_files import read_blobs
from quorumlog.node.storage.kv.interface import Family, RecoveryMode, Storage
from quorumlog.node.storage.kv.keys import (
    NODE_WIDE,
    MetaRow,
    group_of_key,
    group_range,
    index_of_log_key,
    log_key,
    meta_key,
    state_key,
)
from quorumlog.node.storage.kv.memory import MemoryStorage
from quorumlog.node.storage.kv.rocks import DAMAGED_NAME, RocksStorage
from quorumlog.node.storage.log import configurations, sparse_index
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.node.storage.log.reads import find_damage, survey
from quorumlog.node.storage.log.sparse_index import spanned_rows
from quorumlog.node.storage.startup.attempts import ATTEMPTS_MAX
from quorumlog.node.storage.startup.open import open_node
from quorumlog.node.storage.startup.salvage import copy_database
from quorumlog.proto import internal_pb2
from quorumlog.raft.types import LogIndex, NodeId, Term
from tests.node.storage.startup.databases import CUT, GROUPS, LARGE, LAST, SMALL, entry, fill, replica, snapshot_at
from tests.node.storage.time_search import put_row_without_span, search_start

pytestmark = pytest.mark.slow

NODE = NodeId(1)


def check_copy(storage: Storage, group_id: int, missing: Sequence[int] = ()) -> None:
    """The log is the one that was there, except that entries in `missing` are damaged."""
    first = 101 if group_id == CUT else 1
    log = StoredRaftLog(storage, group_id)
    assert (log.first_index(), log.last_index(), log.log_end_offset) == (first, LAST, LAST)
    assert [log.term(LogIndex(index)) for index in (150, 151)] == [1, 4]
    assert log.epoch_end_offset(2) == (1, 150)
    assert find_damage(storage, group_id, first, LAST) == [index for index in missing if index >= first]
    for item in survey(storage, group_id, first, LAST):
        assert not isinstance(item, tuple) or item[1] == entry(group_id, item[1].index)
    assert log.locate(349) == 350
    assert storage.get(Family.META, meta_key(group_id, MetaRow.REPLICA)) == replica(group_id)
    assert storage.get(Family.STATE, state_key(group_id, 300)) == snapshot_at(300)


class BadBlocks(MemoryStorage):
    """Reads of keys in `bad` raise, and so do scans across them."""

    def __init__(self, database_id: bytes = b"database with bad") -> None:
        self.bad: set[tuple[Family, bytes]] = set()
        super().__init__(database_id[:16])

    def get(self, family: Family, key: bytes) -> bytes | None:
        if (family, key) in self.bad:
            raise StorageCorrupt(f"block of {key.hex()}")
        return super().get(family, key)

    def get_many(self, family: Family, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(family, key) for key in keys]

    def scan(
        self, family: Family, start: bytes, end_exclusive: bytes, *, reverse: bool = False, limit: int | None = None
    ) -> list[tuple[bytes, bytes]]:
        found = super().scan(family, start, end_exclusive, reverse=reverse, limit=limit)
        for key, _ in found:
            self.get(family, key)
        return found


# --- the copy ---


@pytest.mark.parametrize("as_whole", [True, False])
def test_a_sound_database_is_copied_with_everything_but_the_wholeness_of_a_salvaged_one(as_whole: bool) -> None:
    source, target = MemoryStorage(), MemoryStorage(b"t" * 16)
    fill(source, b"r" * 16)
    saved = copy_database(source, target, as_whole=as_whole)
    assert (saved.groups, saved.entries, saved.missing, saved.lost) == (3, 2 * LAST + LAST - 100, 0, {})
    assert target.unsynced_batches() == 0
    for group_id in GROUPS:
        check_copy(target, group_id)
        assert is_whole(target, group_id, b"r" * 16) == as_whole
        for family in (Family.LOG, Family.STATE):
            assert target.scan(family, *group_range(group_id)) == source.scan(family, *group_range(group_id))
    created_upto = target.get(Family.META, meta_key(NODE_WIDE, MetaRow.CREATED_UPTO))
    assert created_upto == ((77).to_bytes(8, "big") if as_whole else None)
    assert target.database_id() == b"t" * 16


@pytest.mark.parametrize("as_whole", [True, False])
def test_entries_that_cannot_be_read_are_damaged_ones_of_the_copy(as_whole: bool) -> None:
    source, target = BadBlocks(), MemoryStorage()
    fill(source, b"r" * 16)
    bad = [1, 150, 151, 200, LAST]
    source.bad = {(Family.LOG, log_key(SMALL, index)) for index in bad}
    saved = copy_database(source, target, as_whole=as_whole)
    assert saved.missing == len(bad)
    assert "5 damaged ones were not" in saved.in_words()
    check_copy(target, SMALL, bad)
    check_copy(target, LARGE)


@pytest.mark.parametrize("with_spans", [True, False])
def test_a_copied_log_is_cut_and_searched_as_before_once_what_was_missing_is_mended(with_spans: bool) -> None:
    source, target = BadBlocks(), MemoryStorage()
    with pytest.MonkeyPatch.context() as patch:
        if not with_spans:
            patch.setattr(sparse_index, "put_row", put_row_without_span)
        fill(source, b"r" * 16)
    before = StoredRaftLog(source, LARGE)
    size_bytes = before.size_bytes // 2
    hole = [LogIndex(index) for index in range(160, 331)]
    source.bad = {(Family.LOG, log_key(LARGE, index)) for index in hole}
    copy_database(source, target, as_whole=True)
    log = StoredRaftLog(target, LARGE, tail_bytes_max=1000)
    for index in hole:
        log.note_damage(index)
    batch = target.new_batch()
    assert log.repair_entries(batch, [entry(LARGE, index) for index in hole]) == hole
    target.write(batch)
    del batch
    for time_ms in (100, 200, 330, 350, 390):
        assert search_start(target, log, time_ms) < time_ms
        assert log.upto_for_time(time_ms) <= before.upto_for_time(time_ms)
    assert log.upto_for_size(size_bytes) <= before.upto_for_size(size_bytes)
    assert log.upto_for_time(390) == before.upto_for_time(390), "milestones go on behind the hole"
    spans = [span for _, span in spanned_rows(target, LARGE, 0, log.last_index(), 100)]
    assert all(spans)
    assert not [span for span in spans if span.first_index in hole], "no span vouches for entries that were not read"


def test_an_entry_of_an_older_term_that_came_back_is_not_taken() -> None:
    """As when the table with the truncation and what followed it is lost."""
    source, target = MemoryStorage(), MemoryStorage()
    fill(source, b"r" * 16)
    for index in (151, 160):
        source.damage(Family.LOG, log_key(SMALL, index), entry(SMALL, index, term=1).data)
    copy_database(source, target, as_whole=False)
    check_copy(target, SMALL, [151, 160])


def test_a_log_whose_term_table_is_not_that_of_its_end_is_not_salvaged() -> None:
    source, target = MemoryStorage(), MemoryStorage()
    fill(source, b"r" * 16)
    for key, _ in source.scan(Family.INDEX, *group_range(SMALL)):
        source.damage(Family.INDEX, key, None)
    saved = copy_database(source, target, as_whole=False)
    assert set(saved.lost) == {SMALL}
    assert "nothing of groups 7" in saved.in_words()
    assert target.scan(Family.LOG, *group_range(SMALL)) == []
    assert StoredRaftLog(target, SMALL).last_index() == 0
    assert target.get(Family.META, meta_key(SMALL, MetaRow.REPLICA)) == replica(SMALL)
    check_copy(target, LARGE)


@pytest.mark.parametrize("as_whole", [True, False])
def test_a_log_is_copied_without_the_state_that_it_begins_from(as_whole: bool) -> None:
    source, target = MemoryStorage(), MemoryStorage()
    fill(source, b"r" * 16)
    for index in (100, 300):
        source.damage(Family.STATE, state_key(CUT, index), None)
    source.damage(Family.STATE, state_key(CUT, 50), b"came back, and nothing leads on from it")
    saved = copy_database(source, target, as_whole=as_whole)
    assert saved.lost == {}
    log = StoredRaftLog(target, CUT)
    assert (log.first_index(), log.last_index()) == (101, LAST)
    assert target.scan(Family.STATE, *group_range(CUT)) == []
    assert is_whole(target, CUT, b"r" * 16) == as_whole


def test_unreadable_rows_of_a_group_cost_a_whole_database_its_wholeness_and_a_lost_one_that_group() -> None:
    source, target = BadBlocks(), MemoryStorage()
    fill(source, b"r" * 16)
    source.bad = {(Family.META, meta_key(SMALL, MetaRow.LAST))}
    with pytest.raises(StorageCorrupt):
        copy_database(source, MemoryStorage(), as_whole=True)
    saved = copy_database(source, target, as_whole=False, known=GROUPS)
    assert set(saved.lost) == {SMALL}
    check_copy(target, LARGE)
    check_copy(target, CUT)


def test_who_votes_is_salvaged_from_the_log_and_not_from_a_row_of_another_time() -> None:
    source, target = MemoryStorage(), MemoryStorage()
    fill(source, b"r" * 16)
    alone, three = internal_pb2.GroupConfiguration(voters=[1]), internal_pb2.GroupConfiguration(voters=[1, 2, 3])
    source.damage(Family.STATE, state_key(CUT, 100), snapshot_at(100, three))
    batch = source.new_batch()
    log = StoredRaftLog(source, SMALL)
    log.append(batch, [entry(SMALL, LAST + 1, holds=three)])
    for group_id in (SMALL, CUT):
        configurations.write(batch, group_id, [(0, alone)])
    source.write(batch)
    copy_database(source, target, as_whole=False)
    assert configurations.read(target, SMALL) == [(0, alone), (LAST + 1, three)]
    assert configurations.read(target, CUT) == [(100, three)]


@pytest.mark.parametrize("as_whole", [True, False])
def test_missing_entries_are_known_of_until_they_are_mended(as_whole: bool) -> None:
    source, target = BadBlocks(), MemoryStorage()
    fill(source, b"r" * 16)
    source.bad = {(Family.LOG, log_key(SMALL, index)) for index in (3, 4, 9)}
    copy_database(source, target, as_whole=as_whole)
    log = StoredRaftLog(target, SMALL)
    assert log.damaged == {3, 4, 9}
    batch = target.new_batch()
    log.repair_entries(batch, [entry(SMALL, 4)])
    target.write(batch)
    assert StoredRaftLog(target, SMALL).damaged == {3, 9}
    batch = target.new_batch()
    log.compact(batch, LogIndex(9))
    target.write(batch)
    assert StoredRaftLog(target, SMALL).damaged == frozenset()
    assert target.get(Family.META, meta_key(SMALL, MetaRow.MISSING)) is None


# --- a data folder in memory: crash points ---


class Machine:
    """A data folder of a founded node with data, its database and a power switch."""

    def __init__(self) -> None:
        self.random = random.Random(1)
        self.files = MemoryFileSystem()
        self.database = MemoryDatabase(self.files, self.random.randbytes)
        opened = self.open()
        voters = (Founder(NODE, opened.identity.incarnation),)
        save_identity(self.files, opened.identity.founded(Founding(b"c" * 16, voters)))
        fill(opened.storage, opened.repair_id)
        opened.votes.append(VoteRecord(group_id, Term(5), NodeId(2)) for group_id in GROUPS)
        opened.votes.sync()
        opened.close()

    def open(self) -> Opened:
        return open_node(self.files, self.database, NODE, self.random.randbytes)

    def crash(self) -> None:
        self.files.crash()
        self.database.crash()

    def kill(self) -> None:
        """End the process; its files are what they were."""
        self.files.close()
        self.database.crash()


@pytest.mark.sweep(quick=0)
def test_a_crash_at_any_step_of_replacing_a_damaged_database_forgets_nothing() -> None:
    steps = 0
    while True:
        machine = Machine()
        machine.database.damaged = "Corruption"
        machine.files.crash_after_steps = steps
        try:
            machine.open()
        except SimulatedCrash:
            machine.crash()
            opened = machine.open()
        else:
            break
        assert opened.state is NodeState.WHOLE
        assert opened.repair_id == bytes(16)
        for group_id in GROUPS:
            check_copy(opened.storage, group_id)
            assert is_whole(opened.storage, group_id, opened.repair_id)
        assert machine.database.copy is None
        steps += 1
    assert steps > 5


class DamagedMachine(Machine):
    """The same with a database that a background task gave up, and keys of it that cannot be read."""

    def __init__(self, bad: set[tuple[Family, bytes]], kind: type[BadBlocks] = BadBlocks) -> None:
        super().__init__()
        storage = kind(self.database.storage.database_id() if self.database.storage else b"")
        fill(storage, bytes(16))
        # Not below the mark: what else a node has written.
        while storage.sequence_number() < 10_000:
            batch = storage.new_batch()
            for _ in range(1000):
                batch.put(Family.META, meta_key(SMALL, MetaRow.COMMIT_HINT), bytes(8))
            storage.write(batch)
        storage.close()
        storage.bad = bad
        self.database.storage = storage
        self.database.damaged = "Corruption"


def test_a_database_that_ends_whoever_reads_it_is_given_up_in_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = DamagedMachine(set())
    machine.database.damaged = None
    machine.database.refusing = frozenset(RecoveryMode)
    monkeypatch.setattr(machine.database, "salvaging", lambda: sys.exit("as a crash in native code would"))
    for _ in range(ATTEMPTS_MAX):
        with pytest.raises(SystemExit):
            machine.open()
        machine.kill()
    opened = machine.open()
    assert opened.state is NodeState.REPAIR
    assert f"{ATTEMPTS_MAX} starts crashed during the salvage" in opened.findings[-1].message


class Deadly(BadBlocks):
    """The process ends when it comes to this entry."""

    deadly: bytes | None = None

    def get(self, family: Family, key: bytes) -> bytes | None:
        if key == self.deadly:
            raise SimulatedCrash
        return super().get(family, key)


@pytest.mark.parametrize("stops", [GROUPS, (SMALL, LARGE, LARGE, SMALL, LARGE, LARGE), (LARGE, LARGE, LARGE)])
def test_a_salvage_gives_up_only_a_group_at_which_it_always_ends(stops: Sequence[int]) -> None:
    machine = DamagedMachine(set(), Deadly)
    machine.database.damaged = None
    machine.database.refusing = frozenset(RecoveryMode)
    source = machine.database.storage
    assert isinstance(source, Deadly)
    for group_id in stops:
        source.deadly = log_key(group_id, LAST)
        with pytest.raises(SimulatedCrash):
            machine.open()
        machine.kill()
    source.deadly = None
    storage = machine.open().storage
    assert len(storage.scan(Family.LOG, *group_range(LARGE))) == (0 if len(set(stops)) == 1 else LAST)
    check_copy(storage, SMALL)
    check_copy(storage, CUT)


def test_a_group_that_was_given_up_stays_so_while_another_one_ends_the_salvage() -> None:
    machine = DamagedMachine(set(), Deadly)
    machine.database.refusing = frozenset(RecoveryMode)
    source = machine.database.storage
    assert isinstance(source, Deadly)
    for group_id in [SMALL] * ATTEMPTS_MAX + [LARGE] * ATTEMPTS_MAX:
        source.deadly = log_key(group_id, LAST)
        with pytest.raises(SimulatedCrash):
            machine.open()
        machine.kill()
    opened = machine.open()
    assert "nothing of groups 7, 8 could be used" in opened.findings[-1].message
    check_copy(opened.storage, CUT)


def test_what_has_ended_the_salvage_of_one_database_says_nothing_against_the_next() -> None:
    machine = DamagedMachine(set(), Deadly)
    machine.database.refusing = frozenset(RecoveryMode)
    source = machine.database.storage
    assert isinstance(source, Deadly)
    source.deadly = log_key(LARGE, LAST)
    for _ in range(ATTEMPTS_MAX):
        with pytest.raises(SimulatedCrash):
            machine.open()
        machine.kill()
    machine.database.move("away, by an operator")
    opened = machine.open()
    fill(opened.storage, opened.repair_id)
    opened.close()
    machine.database.refusing = frozenset(RecoveryMode)
    check_copy(machine.open().storage, LARGE)


def test_a_node_starts_in_the_end_though_its_damaged_database_ends_whoever_copies_it() -> None:
    machine = DamagedMachine(set(), Deadly)
    source = machine.database.storage
    assert isinstance(source, Deadly)
    source.deadly = log_key(LARGE, LAST)
    for _ in range(2 * ATTEMPTS_MAX):  # as a whole, and then whatever can be read of it
        with pytest.raises(SimulatedCrash):
            machine.open()
        machine.kill()
    opened = machine.open()
    assert opened.state is NodeState.REPAIR
    assert "nothing of groups 8 could be used" in opened.findings[-1].message
    check_copy(opened.storage, SMALL)


def test_a_node_starts_in_repair_whatever_row_of_its_own_cannot_be_read() -> None:
    machine = DamagedMachine({(Family.META, meta_key(NODE_WIDE, MetaRow.CREATED_UPTO))})
    machine.database.damaged = None
    assert machine.open().state is NodeState.REPAIR


def test_unreadable_states_cost_a_replaced_database_no_group() -> None:
    machine = DamagedMachine(
        {(Family.STATE, state_key(group_id, index)) for group_id in GROUPS for index in (100, 300)}
    )
    opened = machine.open()
    assert opened.state is NodeState.WHOLE
    assert "1100 entries" in opened.findings[-1].message
    assert all(is_whole(opened.storage, group_id, bytes(16)) for group_id in GROUPS)


def test_a_database_that_cannot_be_copied_as_a_whole_is_salvaged() -> None:
    class Failing(BadBlocks):
        """A row of META that can be scanned over and not read."""

        def get(self, family: Family, key: bytes) -> bytes | None:
            if self.bad and key == meta_key(SMALL, MetaRow.CONFIGURATIONS):
                raise StorageCorrupt("block of a row")
            return super().get(family, key)

    machine = DamagedMachine({(Family.LOG, log_key(SMALL, 5))}, Failing)
    opened = machine.open()
    assert opened.state is NodeState.REPAIR
    assert "cannot be copied as a whole: block of a row" in opened.findings[-1].message
    check_copy(opened.storage, LARGE)
    assert machine.database.copy is None


def test_a_whole_database_without_room_for_a_copy_is_used_as_it_is_and_that_is_told() -> None:
    machine = Machine()
    machine.database.damaged, machine.database.room_for_copy = "Corruption: block", False
    opened = machine.open()
    assert opened.state is NodeState.WHOLE
    (finding,) = opened.findings
    assert finding.severity is Severity.ERROR
    assert "no room for a copy" in finding.message
    assert "free space" in finding.fix


def test_a_crash_at_any_step_of_salvaging_a_database_loses_nothing_and_makes_nothing_whole() -> None:
    steps = 0
    while True:
        machine = Machine()
        machine.database.refusing = frozenset(RecoveryMode)
        machine.files.crash_after_steps = steps
        crashed = False
        try:
            opened = machine.open()
        except SimulatedCrash:
            crashed = True
            machine.crash()
            opened = machine.open()
        assert opened.state is NodeState.REPAIR
        assert not any(is_whole(opened.storage, group_id, opened.repair_id) for group_id in GROUPS)
        for group_id in GROUPS:
            check_copy(opened.storage, group_id)
        assert machine.database.copy is None
        if not crashed:
            break
        steps += 1
    assert steps > 5
    assert "1100 entries" in opened.findings[-1].message


# --- a data folder on a disk ---


def open_folder(
    path: Path, free_bytes: Callable[[Path], int] = lambda _: 1 << 40, open_storage: StorageOpener = RocksStorage
) -> Opened:
    files = DataFolder(path)
    database = DatabaseFolder(files, open_storage, free_bytes)
    return open_node(files, database, NODE, random.Random(str(path)).randbytes)


@pytest.fixture(scope="module")
def sound_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("folder")
    opened = open_folder(path)
    voters = (Founder(NODE, opened.identity.incarnation),)
    save_identity(opened.files, opened.identity.founded(Founding(b"c" * 16, voters)))
    fill(opened.storage, opened.repair_id)
    opened.storage.flush()
    opened.close()
    return path


@pytest.fixture
def folder(sound_folder: Path, tmp_path: Path) -> Path:
    path = tmp_path / "folder"
    shutil.copytree(sound_folder, path)
    return path


def tables(folder: Path) -> list[Path]:
    """Largest first: that of LOG."""
    return sorted((folder / DATABASE_NAME).glob("*.sst"), key=lambda file: -file.stat().st_size)


def flip(file: Path, at: int) -> None:
    content = bytearray(file.read_bytes())
    content[at] ^= 1
    file.write_bytes(content)


def manifest(folder: Path) -> Path:
    return next((folder / DATABASE_NAME).glob("MANIFEST-*"))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "harm",
    [
        lambda folder: manifest(folder).unlink(),
        lambda folder: os.truncate(manifest(folder), 100),
        lambda folder: flip(manifest(folder), 60),
        lambda folder: (folder / DATABASE_NAME / "CURRENT").unlink(),
    ],
    ids=["manifest gone", "manifest cut", "manifest flipped", "CURRENT gone"],
)
def test_a_database_without_its_manifest_is_salvaged_entirely_and_nothing_of_it_counts(
    folder: Path, harm: Callable[[Path], None]
) -> None:
    harm(folder)
    opened = open_folder(folder)
    assert opened.state is NodeState.REPAIR
    for group_id in GROUPS:
        check_copy(opened.storage, group_id)
        assert not is_whole(opened.storage, group_id, opened.repair_id)
        hard_state = opened.votes.get(group_id)
        assert hard_state is None or hard_state.term <= 5
    told = opened.findings[-1].message
    assert "salvaged from it: 1100 entries" in told
    opened.close()
    assert list((folder / "quarantine").glob(f"*-database/{DATABASE_NAME}")), "what was salvaged is kept"
    assert not list((folder / "quarantine").glob("*/repaired")), "the working copy is gone"
    again = open_folder(folder)
    check_copy(again.storage, LARGE)
    again.close()


@pytest.fixture
def blob_folder(tmp_path: Path) -> Path:
    opened = open_folder(tmp_path / "blobs")
    voters = (Founder(NODE, opened.identity.incarnation),)
    save_identity(opened.files, opened.identity.founded(Founding(b"c" * 16, voters)))
    opened.storage.enable_blob_files()
    fill(opened.storage, opened.repair_id)
    opened.storage.flush()
    opened.close()
    return tmp_path / "blobs"


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("harm", ["manifest gone", "table gone", "table flipped", "blob cut", "blob gone"])
def test_entries_in_blob_files_are_salvaged(blob_folder: Path, harm: str) -> None:
    blobs = sorted((blob_folder / DATABASE_NAME).glob("*.blob"))
    blob = blobs[0]
    table = tables(blob_folder)[0]
    records = [record for file in blobs for record in read_blobs(file)]
    lost = {"blob cut": list(read_blobs(blob))[-10:], "blob gone": list(read_blobs(blob))}.get(harm, [])
    if harm == "table flipped":
        flip(table, table.stat().st_size // 3)
        (blob_folder / DATABASE_NAME / DAMAGED_NAME).write_text("Corruption: block checksum mismatch")
    elif harm == "blob cut":
        os.truncate(blob, lost[0].position + 60)
    else:
        {"manifest gone": manifest(blob_folder), "table gone": table, "blob gone": blob}[harm].unlink()
    opened = open_folder(blob_folder)
    assert opened.state is (NodeState.WHOLE if harm == "table flipped" else NodeState.REPAIR)
    assert len(records) == 1100
    for record in records:
        expected = None if record in lost else entry(group_of_key(record.key), index_of_log_key(record.key)).data
        assert opened.storage.get(Family.LOG, record.key) == expected
    opened.close()


def write_one_more(opened: Opened) -> None:
    """An entry of SMALL that is synced, and below the watermark."""
    batch = opened.storage.new_batch()
    StoredRaftLog(opened.storage, SMALL).append(batch, [entry(SMALL, LAST + 1)])
    opened.storage.write(batch)
    opened.storage.sync()
    opened.watermark.publish(opened.storage.sequence_number())


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("end", [-1, -900, 200])
def test_a_manifest_that_has_lost_its_end_costs_no_table(folder: Path, end: int) -> None:
    before = {table.name for table in tables(folder)}
    manifest(folder).write_bytes(manifest(folder).read_bytes()[:end])
    opened = open_folder(folder)
    assert opened.state is NodeState.REPAIR
    for group_id in GROUPS:
        check_copy(opened.storage, group_id)
    opened.close()
    (kept,) = (folder / "quarantine").glob("*-database")
    assert {table.name for table in tables(kept)} == before


def test_a_manifest_that_has_lost_its_end_costs_nothing_of_the_write_ahead_log(folder: Path, tmp_path: Path) -> None:
    opened = open_folder(folder)
    batch = opened.storage.new_batch()
    batch.put(Family.STATE, state_key(SMALL, 350), snapshot_at(350))
    opened.storage.write(batch)
    opened.storage.flush()
    write_one_more(opened)
    killed = shutil.copytree(folder, tmp_path / "killed")
    opened.close()
    os.truncate(manifest(killed), manifest(killed).stat().st_size - 1)
    opened = open_folder(killed)
    assert opened.state is NodeState.REPAIR
    assert opened.storage.get(Family.STATE, state_key(SMALL, 350)) == snapshot_at(350)
    assert StoredRaftLog(opened.storage, SMALL).last_index() == LAST + 1
    opened.close()


def test_tables_that_no_manifest_lists_outlast_a_start_that_fails_to_salvage_them(folder: Path) -> None:
    def refuse(path: Path, mode: RecoveryMode) -> Storage:
        if path.name == "repaired":
            raise StorageFailed("IO error: Too many open files")
        return RocksStorage(path, mode)

    os.truncate(manifest(folder), manifest(folder).stat().st_size - 1)
    with pytest.raises(StorageFailed):
        open_folder(folder, open_storage=refuse)
    opened = open_folder(folder)
    check_copy(opened.storage, LARGE)
    opened.close()


def cut_off_in_a_flush(folder: Path, cut: Path) -> bytes:
    """Let `cut` have the tables of a flush beside the log that they replace; returns what its manifest is to get."""
    opened = open_folder(folder)
    write_one_more(opened)
    shutil.copytree(folder, cut)
    opened.storage.flush()
    for table in tables(folder):
        shutil.copyfile(table, cut / DATABASE_NAME / table.name)
    appended = manifest(folder).read_bytes()[manifest(cut).stat().st_size :]
    opened.close()
    return appended


def test_tables_of_a_flush_that_was_cut_off_bring_no_repair(folder: Path, tmp_path: Path) -> None:
    cut_off_in_a_flush(folder, tmp_path / "cut")
    opened = open_folder(tmp_path / "cut")
    assert (opened.state, opened.findings) == (NodeState.WHOLE, ())
    opened.close()


@pytest.mark.parametrize("written_bytes", [5, 40, -20])
def test_a_power_cut_that_tears_the_end_of_the_manifest_brings_no_repair(
    folder: Path, tmp_path: Path, written_bytes: int
) -> None:
    cut = tmp_path / "cut"
    appended = cut_off_in_a_flush(folder, cut)
    torn = manifest(cut).read_bytes() + appended[:written_bytes].ljust(len(appended), b"\0")
    manifest(cut).write_bytes(torn)
    opened = open_folder(cut)
    assert opened.state is NodeState.WHOLE
    assert StoredRaftLog(opened.storage, SMALL).last_index() == LAST + 1
    opened.close()
    assert [kept.read_bytes() for kept in cut.glob("quarantine/*/MANIFEST-*")] == [torn]


def test_zeros_over_the_synced_end_of_the_manifest_bring_repair_and_cost_no_table(folder: Path) -> None:
    manifest(folder).write_bytes(manifest(folder).read_bytes()[:-40] + bytes(40))
    opened = open_folder(folder)
    assert opened.state is NodeState.REPAIR
    check_copy(opened.storage, LARGE)
    opened.close()


def spoil(file: Path) -> None:
    """Let reading a file fail with EIO, as a bad sector does."""
    file.unlink()
    file.symlink_to("/proc/self/mem")


@pytest.mark.parametrize("opens", [True, False])
def test_a_bad_sector_under_the_write_ahead_log_costs_no_table(folder: Path, opens: bool) -> None:
    (log,) = (folder / DATABASE_NAME).glob("*.log")
    spoil(log)
    if not opens:
        manifest(folder).unlink()
    opened = open_folder(folder)
    assert opened.state is (NodeState.WHOLE if opens else NodeState.REPAIR), "everything is in tables"
    for group_id in GROUPS:
        check_copy(opened.storage, group_id)
    opened.close()


@pytest.mark.parametrize(
    ("name", "state"),
    [
        ("identity", NodeState.WIPED),
        ("votes", NodeState.WHOLE),
        ("watermark", NodeState.REPAIR),
        (f"{DATABASE_NAME}/CURRENT", NodeState.REPAIR),
    ],
)
def test_a_bad_sector_under_a_small_file_is_damage_and_keeps_no_node_from_starting(
    name: str, state: NodeState, folder: Path
) -> None:
    spoil(folder / name)
    opened = open_folder(folder)
    assert opened.state is state
    opened.close()


def test_what_a_killed_start_has_left_is_in_the_way_of_no_salvage(folder: Path) -> None:
    manifest(folder).unlink()
    (folder / DATABASE_NAME / "repaired").mkdir()
    (folder / COPY_NAME).mkdir()
    opened = open_folder(folder)
    check_copy(opened.storage, LARGE)
    opened.close()


def test_without_room_for_a_second_copy_the_node_starts_empty_and_says_so(folder: Path) -> None:
    manifest(folder).unlink()
    opened = open_folder(folder, lambda _: 1 << 20)
    assert opened.state is NodeState.REPAIR
    assert "no room for a second copy" in opened.findings[-1].message
    assert opened.storage.scan(Family.LOG, *group_range(SMALL)) == []
    opened.close()


def test_a_database_is_not_given_up_for_what_the_machine_lacks_just_now(folder: Path) -> None:
    def open_storage(path: Path, mode: RecoveryMode) -> Storage:
        if path.name == "repaired":
            raise StorageFailed("IO error: Too many open files")
        return RocksStorage(path, mode)

    manifest(folder).unlink()
    with pytest.raises(StorageFailed, match=r"Too many open files.*move the folder db away"):
        open_folder(folder, open_storage=open_storage)
    opened = open_folder(folder)
    for group_id in GROUPS:
        check_copy(opened.storage, group_id)
    opened.close()


def test_a_database_is_salvaged_where_hard_links_are_refused(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError("Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    manifest(folder).unlink()
    before = {table.name: table.read_bytes() for table in tables(folder)}
    opened = open_folder(folder)
    for group_id in GROUPS:
        check_copy(opened.storage, group_id)
    opened.close()
    (kept,) = (folder / "quarantine").glob("*-database")
    assert {table.name: table.read_bytes() for table in tables(kept)} == before


@pytest.mark.sweep(quick=0)
def test_a_missing_table_loses_what_was_in_it_and_brings_nothing_false_back(folder: Path) -> None:
    for number in range(len(tables(folder))):
        harmed = folder.with_name(f"without-{number}")
        shutil.copytree(folder, harmed)
        tables(harmed)[number].unlink()
        opened = open_folder(harmed)
        assert opened.state is NodeState.REPAIR
        for group_id in GROUPS:
            log = StoredRaftLog(opened.storage, group_id)
            assert log.last_index() in (0, LAST)
            for item in survey(opened.storage, group_id, log.first_index(), log.last_index()):
                assert not isinstance(item, tuple) or item[1] == entry(group_id, item[1].index)
        opened.close()


def test_a_damaged_table_is_left_behind_at_the_next_start_and_the_node_stays_whole(folder: Path) -> None:
    table = tables(folder)[0]
    flip(table, table.stat().st_size // 3)
    (folder / DATABASE_NAME / DAMAGED_NAME).write_text("Corruption: block checksum mismatch")
    opened = open_folder(folder)
    assert opened.state is NodeState.WHOLE
    missing = {group_id: find_damage(opened.storage, group_id, 101, LAST) for group_id in GROUPS}
    assert sum(map(len, missing.values())) > 0
    for group_id in GROUPS:
        check_copy(opened.storage, group_id, [*find_damage(opened.storage, group_id, 1, 100), *missing[group_id]])
        assert is_whole(opened.storage, group_id, opened.repair_id)
    (finding,) = opened.findings
    assert "no Raft state is lost" in finding.message
    assert not (folder / COPY_NAME).exists()
    for _ in range(3):
        opened.storage.reclaim(Family.LOG, [group_range(SMALL)])
        batch = opened.storage.new_batch()
        batch.put(Family.LOG, log_key(SMALL, missing[SMALL][0] if missing[SMALL] else 1), b"later")
        opened.storage.write(batch)
    opened.close()
    again = open_folder(folder)
    assert (again.state, again.findings) == (NodeState.WHOLE, ())
    again.close()


def write_damaged_table(folder: Path, family: Family, keys: Sequence[bytes]) -> None:
    """Put the keys into one block of a new table, and flip a bit there."""
    value = random.Random(0).randbytes(100)
    opened = open_folder(folder)
    batch = opened.storage.new_batch()
    for key in keys:
        batch.put(family, key, value)
    opened.storage.write(batch)
    opened.storage.flush()
    opened.close()
    (table,) = (table for table in tables(folder) if value[40:60] in table.read_bytes())
    flip(table, table.read_bytes().index(value[40:60]))


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("copied", [False, True])
@pytest.mark.parametrize("damaged", [[SMALL], [CUT], [SMALL, CUT]], ids=["before", "behind", "around"])
def test_a_damaged_fold_costs_no_other_fold(folder: Path, damaged: list[int], copied: bool) -> None:
    write_damaged_table(folder, Family.STATE, [state_key(group_id, 350) for group_id in damaged])
    if copied:
        (folder / DATABASE_NAME / DAMAGED_NAME).write_text("Corruption: block checksum mismatch")
    opened = open_folder(folder)
    for group_id in GROUPS:
        snapshots = SnapshotStore(opened.storage, group_id, StoredRaftLog(opened.storage, group_id).first_index(), LAST)
        assert [snapshots.read(index) for index in snapshots.indexes] == [snapshot_at(100), snapshot_at(300)]
    opened.close()


def test_damaged_entries_of_the_groups_around_it_cost_a_log_nothing(folder: Path) -> None:
    write_damaged_table(folder, Family.LOG, [log_key(SMALL, LAST), log_key(CUT, LAST)])
    opened = open_folder(folder)
    check_copy(opened.storage, LARGE)
    opened.close()


@pytest.mark.parametrize("group_id", [LARGE + 1, CUT + 1], ids=["amid", "behind"])
def test_a_new_log_opens_beside_damaged_entries_of_other_groups(folder: Path, group_id: int) -> None:
    write_damaged_table(folder, Family.LOG, [log_key(SMALL, LAST), log_key(CUT, LAST)])
    opened = open_folder(folder)
    assert StoredRaftLog(opened.storage, group_id).last_index() == 0
    opened.close()


@pytest.mark.parametrize("met_before", [False, True])
def test_a_damaged_table_that_is_to_be_compacted_when_the_database_opens_costs_nothing(
    folder: Path, tmp_path: Path, met_before: bool
) -> None:
    opened = open_folder(folder)
    for number in range(3):  # with the log that the next opening replays, four tables: enough for a compaction
        batch = opened.storage.new_batch()
        for group_id in GROUPS:
            batch.put(Family.LOG, log_key(group_id, 1), entry(group_id, 1).data)
            batch.put(Family.LOG, log_key(group_id, LAST + 1 + number), b"behind the end")
        opened.storage.write(batch)
        if number < 2:
            opened.storage.flush()
    opened.storage.sync()
    opened.watermark.publish(opened.storage.sequence_number())
    killed = tmp_path / "killed"
    shutil.copytree(folder, killed)
    opened.close()
    table = tables(killed)[0]
    flip(table, table.stat().st_size // 3)
    if met_before:
        (killed / DATABASE_NAME / DAMAGED_NAME).write_text("Corruption: block checksum mismatch")
    opened = open_folder(killed)
    assert opened.state is NodeState.WHOLE
    with suppress(StorageFailed):  # that compaction has failed since, unless the table was left behind
        opened.close()


def test_a_half_made_copy_that_filled_the_disk_is_in_the_way_of_no_start(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / DATABASE_NAME / DAMAGED_NAME).write_text("Corruption: block checksum mismatch")
    copies = []

    def full(*_: object) -> None:
        raise StorageFailed("IO error: No space left on device")

    def open_storage(path: Path, mode: RecoveryMode) -> Storage:
        if path.name == COPY_NAME and path.exists():
            full()  # to open it takes room as well
        storage = RocksStorage(path, mode)
        if path.name == COPY_NAME:
            copies.append(storage)
            if len(copies) == 1:
                monkeypatch.setattr(storage, "write", full)
        return storage

    with pytest.raises(StorageFailed):
        open_folder(folder, open_storage=open_storage)
    opened = open_folder(folder, open_storage=open_storage)
    assert (opened.state, len(copies)) == (NodeState.WHOLE, 2)
    opened.close()


@pytest.mark.sweep(quick=0)
def test_unreadable_rows_of_meta_bring_the_node_into_repair(folder: Path) -> None:
    harmed = 0
    for number in range(len(tables(folder))):
        path = folder.with_name(f"flipped-{number}")
        shutil.copytree(folder, path)
        flip(tables(path)[number], 20)
        opened = open_folder(path)
        told = "".join(finding.message for finding in opened.findings)
        if opened.state is NodeState.REPAIR:
            assert "META cannot be read" in told or "cannot be opened" in told
            assert not any(is_whole(opened.storage, group_id, opened.repair_id) for group_id in GROUPS)
            harmed += 1
        opened.close()
    assert harmed >= 1


def test_unreadable_rows_of_meta_end_no_start_even_where_more_is_forgotten() -> None:
    machine = Machine()
    machine.files.remove("watermark")
    machine.files.sync_folder()
    storage = BadBlocks()
    fill(storage, bytes(16))
    storage.bad = {(Family.META, meta_key(SMALL, MetaRow.HARD_STATE))}
    storage.close()
    machine.database.storage = storage
    opened = machine.open()
    assert opened.state is NodeState.REPAIR
    assert "META cannot be read" in opened.findings[-1].message
    assert "nothing of groups 7" in opened.findings[-1].message
    for group_id in (LARGE, CUT):
        check_copy(opened.storage, group_id)
        assert not is_whole(opened.storage, group_id, opened.repair_id)
