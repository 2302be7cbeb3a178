"""Opening a data folder on a disk, with RocksDB: what damage or a power cut leaves is judged, never overlooked."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest

from quorumlog.node.errors import StorageFailed
from quorumlog.node.storage.datadir.database import DATABASE_NAME, DatabaseFolder
from quorumlog.node.storage.datadir.files import DataFolder
from quorumlog.node.storage.datadir.opened import NodeState, Opened, Severity
from quorumlog.node.storage.datadir.repair_flags import is_whole
from quorumlog.node.storage.datadir.votes import VoteRecord, get_hard_state, put_hard_state
from quorumlog.node.storage.datadir.watermark import Watermark
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import MetaRow, group_range, index_of_log_key, log_key, meta_key
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.kv.rocks_options import COMPACTION_OFF_OPTION
from quorumlog.node.storage.startup.open import open_node
from quorumlog.raft.types import HardState, NodeId, Term

pytestmark = [pytest.mark.slow, pytest.mark.processes]

GROUP = 7
SYNCED = 300

WRITER = """
import json, os, pathlib, random, signal, sys
from quorumlog.node.storage.datadir.database import DatabaseFolder
from quorumlog.node.storage.datadir.files import DataFolder
from quorumlog.node.storage.datadir.identity import Founding, Founder, save_identity
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.node.storage.startup.open import open_node
from quorumlog.node.storage.datadir.repair_flags import mark_whole
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.datadir.votes import VoteRecord, put_hard_state
from quorumlog.raft.types import HardState

path, seed, synced, unsynced, younger = sys.argv[1], *map(int, sys.argv[2:])
draw = random.Random(seed).randbytes
files = DataFolder(pathlib.Path(path))
node = open_node(files, DatabaseFolder(files, RocksStorage), 1, draw)
save_identity(files, node.identity.founded(Founding(b"c" * 16, (Founder(1, node.identity.incarnation),))))

def write(first, last):
    for index in range(first, last):
        batch = node.storage.new_batch()
        batch.put(Family.LOG, log_key(7, index), draw(200))
        if index == 0:
            put_hard_state(batch, 7, HardState(3, 2))
            mark_whole(batch, 7, node.repair_id)
        node.storage.write(batch)

write(0, synced)
node.votes.append([VoteRecord(7, 3, 2)])
sequence = node.storage.sequence_number()
node.storage.sync()
node.votes.sync()
node.watermark.publish(sequence)
sizes = {wal.name: wal.stat().st_size for wal in pathlib.Path(path, "db").glob("*.log")}
write(synced, synced + unsynced)
if younger:
    batch = node.storage.new_batch()
    batch.put(Family.INDEX, log_key(7, 0), b"")
    node.storage.write(batch)
    node.storage._families[Family.INDEX].flush()  # begins another log, and the other families still need this one
    write(synced + unsynced, synced + unsynced + younger)
print(json.dumps(sizes), flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


@dataclass(frozen=True)
class Node:
    """A data folder whose node was killed, and how much of its write-ahead log was synced."""

    path: Path
    synced_bytes: int

    @property
    def database(self) -> Path:
        return self.path / DATABASE_NAME

    @property
    def wal(self) -> Path:
        return max(self.database.glob("*.log"), key=lambda wal: wal.stat().st_size)

    def copy(self, path: Path) -> Node:
        shutil.copytree(self.path, path)
        return Node(path, self.synced_bytes)


def killed_node(path: Path, seed: int, unsynced: int = 0, younger: int = 0) -> Node:
    """Let a child process write, sync, perhaps write on without a sync, also into a younger log, and kill itself."""
    arguments = [str(path), str(seed), str(SYNCED), str(unsynced), str(younger)]
    child = subprocess.run([sys.executable, "-c", WRITER, *arguments], capture_output=True, text=True, check=False)
    assert child.returncode == -9, child.stderr
    return Node(path, max(json.loads(child.stdout).values()))


@pytest.fixture(scope="module")
def synced_node(tmp_path_factory: pytest.TempPathFactory) -> Node:
    return killed_node(tmp_path_factory.mktemp("synced") / "data", seed=1)


@pytest.fixture(scope="module")
def nodes_with_unsynced_tail(tmp_path_factory: pytest.TempPathFactory) -> list[Node]:
    folder = tmp_path_factory.mktemp("unsynced")
    return [killed_node(folder / f"node-{seed}", seed, unsynced=SYNCED) for seed in (1, 2, 3)]


@pytest.fixture
def node(synced_node: Node, tmp_path: Path) -> Node:
    return synced_node.copy(tmp_path / "data")


class Runner:
    """Starts nodes on their folders, and stops what a test leaves running."""

    def __init__(self) -> None:
        self.running: dict[Path, Opened] = {}

    def start(self, node: Node) -> Opened:
        files = DataFolder(node.path)
        opened = open_node(files, DatabaseFolder(files, RocksStorage), NodeId(1), Random(99).randbytes)
        self.running[node.path] = opened
        return opened

    def stop(self, node: Node) -> None:
        self.running.pop(node.path).close()


@pytest.fixture
def runner() -> Iterator[Runner]:
    runner = Runner()
    yield runner
    for opened in runner.running.values():
        opened.close()


def count(opened: Opened) -> int:
    return len(opened.storage.scan(Family.LOG, log_key(GROUP, 0), log_key(GROUP + 1, 0)))


def assert_repair(opened: Opened, why: str) -> None:
    assert opened.state is NodeState.REPAIR
    assert not is_whole(opened.storage, GROUP, opened.repair_id)
    assert opened.votes.get(GROUP) == HardState(Term(3), NodeId(2)), "a lost log forgets no vote"
    told = [finding for finding in opened.findings if finding.severity is Severity.ERROR]
    assert why in told[-1].message
    assert told[-1].fix


def overwrite(path: Path, offset: int, data: bytes) -> None:
    with open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def flip(path: Path, offset: int) -> None:
    overwrite(path, offset, bytes([path.read_bytes()[offset] ^ 0x10]))


# --- a damaged write-ahead log ----------------------------------------------------------------------------------------


@pytest.mark.main_path
def test_a_killed_node_comes_back_whole(node: Node, runner: Runner) -> None:
    opened = runner.start(node)
    assert opened.state is NodeState.WHOLE
    assert opened.findings == ()
    assert count(opened) == SYNCED
    assert is_whole(opened.storage, GROUP, opened.repair_id)


@pytest.mark.sweep(quick=0)
def test_a_node_that_was_killed_while_its_database_pushed_back_starts(
    node: Node, tmp_path: Path, runner: Runner
) -> None:
    opened = runner.start(node)
    assert isinstance(opened.storage, RocksStorage)
    table = opened.storage._table(Family.LOG)
    table.set_options({COMPACTION_OFF_OPTION: "true"})  # stands for a disk too slow for its compactions
    payload = Random(1).randbytes(1000)
    while opened.storage.pressure().level_zero_files < 2:
        batch = opened.storage.new_batch()
        for index in range(1000):
            batch.put(Family.LOG, log_key(GROUP + 1, index), payload)
        opened.storage.write(batch)
        table.flush()
    state = HardState(Term(9), NodeId(3))
    opened.votes.append([VoteRecord(GROUP, state.term, state.vote)])  # of the turn that the database refused
    opened.votes.sync()
    opened = runner.start(node.copy(tmp_path / "killed"))
    assert opened.state is NodeState.WHOLE
    assert get_hard_state(opened.storage, GROUP) == state


def test_one_flipped_bit_in_the_middle_of_the_log_enters_repair(node: Node, runner: Runner) -> None:
    damaged = node.wal
    flip(damaged, damaged.stat().st_size // 2)
    before = damaged.read_bytes()
    opened = runner.start(node)
    assert_repair(opened, "but had synced up to")
    assert 0 < count(opened) < SYNCED
    assert (node.path / "quarantine/0001-wal" / damaged.name).read_bytes() == before


def test_a_deleted_log_enters_repair(node: Node, runner: Runner) -> None:
    node.wal.unlink()
    assert_repair(runner.start(node), "but had synced up to")


def test_a_log_cut_in_half_enters_repair(node: Node, runner: Runner) -> None:
    os.truncate(node.wal, node.wal.stat().st_size // 2)
    opened = runner.start(node)
    assert_repair(opened, "but had synced up to")
    assert 0 < count(opened) < SYNCED


@pytest.mark.sweep(quick=0)
def test_damage_anywhere_in_the_synced_log_is_never_silent(synced_node: Node, tmp_path: Path, runner: Runner) -> None:
    """Flip, zero and cut at a block of each region of the log: what is not all there is in REPAIR."""
    size = synced_node.wal.stat().st_size
    damages: dict[str, Callable[[Path, int], None]] = {
        "flip": flip,
        "zero": lambda path, at: overwrite(path, at, bytes(512)),
        "cut": os.truncate,
    }
    for name, damage in damages.items():
        for number in range(8):
            node = synced_node.copy(tmp_path / f"{name}-{number}")
            damage(node.wal, (size - 512) * number // 7)
            opened = runner.start(node)
            assert opened.state is NodeState.REPAIR, f"{name} {number}"
            assert count(opened) < SYNCED
            runner.stop(node)


def test_repair_is_still_told_after_a_restart(node: Node, runner: Runner) -> None:
    os.truncate(node.wal, node.wal.stat().st_size // 2)
    first = runner.start(node)
    runner.stop(node)
    again = runner.start(node)
    assert_repair(again, "entered REPAIR at an earlier start")
    assert again.repair_id == first.repair_id


def write_on(opened: Opened, *changes: tuple[Family, bytes]) -> None:
    """Make keys, durable and below the watermark."""
    batch = opened.storage.new_batch()
    for family, key in changes:
        batch.put(family, key, b"acknowledged")
    opened.storage.write(batch)
    opened.storage.sync()
    opened.watermark.publish(opened.storage.sequence_number())


def trim_other_group(opened: Opened) -> None:
    batch = opened.storage.new_batch()
    batch.delete_range(Family.LOG, *group_range(GROUP + 1))
    opened.storage.write(batch)
    opened.storage.reclaim(Family.LOG, [group_range(GROUP + 1)])


def test_a_log_that_is_lost_after_tables_were_compacted_enters_repair(
    node: Node, tmp_path: Path, runner: Runner
) -> None:
    opened = runner.start(node)
    write_on(opened, (Family.LOG, log_key(GROUP + 1, 0)))
    trim_other_group(opened)
    write_on(opened, (Family.LOG, log_key(GROUP, SYNCED)))
    assert isinstance(opened.storage, RocksStorage)
    # As in the background: it flushes nothing, and tells the manifest the number of the last write.
    opened.storage._table(Family.LOG).compact_range(*group_range(GROUP + 1))
    killed = node.copy(tmp_path / "killed")
    for log in killed.database.glob("*.log"):
        os.truncate(log, 0)
    assert_repair(runner.start(killed), "but had synced up to")


def test_a_node_that_fails_while_it_enters_repair_does_not_come_back_whole(
    node: Node, tmp_path: Path, runner: Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = runner.start(node)
    vote_again(opened, HardState(Term(9), NodeId(3)))
    write_on(opened, (Family.LOG, log_key(GROUP, SYNCED)), (Family.INDEX, log_key(GROUP, SYNCED)))
    assert isinstance(opened.storage, RocksStorage)
    # As in the background: it tells the manifest the number of the last write, and one more vote is above the mark.
    opened.storage._table(Family.INDEX).flush()
    killed = node.copy(tmp_path / "killed")
    for log in killed.database.glob("*.log"):
        os.truncate(log, 0)

    def fail(*_: object) -> None:
        raise StorageFailed("syncing the watermark failed: Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(Watermark, "adopt", fail)
        with pytest.raises(StorageFailed):
            runner.start(killed)
    assert runner.start(killed).state is NodeState.REPAIR


def test_after_a_trim_no_log_of_before_is_needed(node: Node, tmp_path: Path, runner: Runner) -> None:
    opened = runner.start(node)
    configurations = meta_key(GROUP, MetaRow.CONFIGURATIONS)
    write_on(opened, (Family.META, configurations))
    trim_other_group(opened)
    write_on(opened, (Family.LOG, log_key(GROUP, SYNCED)))
    killed = node.copy(tmp_path / "killed")
    for older in sorted(killed.database.glob("*.log"))[:-1]:
        older.unlink()
    opened = runner.start(killed)
    assert opened.state is NodeState.WHOLE
    assert opened.storage.get(Family.META, configurations) == b"acknowledged"


# --- an ordinary power cut --------------------------------------------------------------------------------------------


def zero_to_the_end(path: Path, start: int) -> None:
    overwrite(path, start, bytes(path.stat().st_size - start))


def zero_one_page(path: Path, start: int) -> None:
    overwrite(path, start, bytes(4096))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("tear", [zero_to_the_end, zero_one_page, os.truncate])
def test_a_power_cut_of_all_three_nodes_at_once_brings_none_into_repair(
    tear: Callable[[Path, int], None],
    nodes_with_unsynced_tail: list[Node],
    tmp_path: Path,
    runner: Runner,
) -> None:
    for number, original in enumerate(nodes_with_unsynced_tail):
        node = original.copy(tmp_path / f"node-{number}")
        unsynced_bytes = node.wal.stat().st_size - node.synced_bytes
        page = (node.synced_bytes + unsynced_bytes // 2) // 4096 * 4096
        assert node.synced_bytes < page, "only what was never synced may be torn"
        tear(node.wal, page)
        opened = runner.start(node)
        assert opened.state is NodeState.WHOLE
        assert SYNCED <= count(opened) < 2 * SYNCED
        assert all(finding.severity is not Severity.ERROR for finding in opened.findings)


@pytest.fixture(scope="module")
def node_with_two_logs(tmp_path_factory: pytest.TempPathFactory) -> Node:
    return killed_node(tmp_path_factory.mktemp("two") / "data", seed=1, unsynced=SYNCED, younger=50)


def indexes(opened: Opened) -> list[int]:
    rows = opened.storage.scan(Family.LOG, log_key(GROUP, 0), log_key(GROUP + 1, 0))
    return [index_of_log_key(key) for key, _ in rows]


def test_all_logs_of_a_killed_node_are_read(node_with_two_logs: Node, tmp_path: Path, runner: Runner) -> None:
    opened = runner.start(node_with_two_logs.copy(tmp_path / "data"))
    assert opened.state is NodeState.WHOLE
    assert opened.findings == ()
    assert indexes(opened) == list(range(2 * SYNCED + 50))


@pytest.mark.parametrize("left_bytes", [0, 10_000])
def test_a_power_cut_that_spares_only_the_younger_log_leaves_no_hole(
    left_bytes: int, node_with_two_logs: Node, tmp_path: Path, runner: Runner
) -> None:
    node = node_with_two_logs.copy(tmp_path / "data")
    younger = max(wal.name for wal in node.database.glob("*.log"))
    os.truncate(node.wal, node.synced_bytes + left_bytes)
    opened = runner.start(node)
    assert opened.state is NodeState.WHOLE
    assert SYNCED <= count(opened) < 2 * SYNCED
    assert indexes(opened) == list(range(count(opened)))
    assert (node.path / "quarantine/0001-wal" / younger).exists()
    runner.stop(node)
    assert runner.start(node).findings == ()


def test_an_older_log_that_lost_what_was_synced_enters_repair(
    node_with_two_logs: Node, tmp_path: Path, runner: Runner
) -> None:
    node = node_with_two_logs.copy(tmp_path / "data")
    os.truncate(node.wal, node.synced_bytes // 2)
    opened = runner.start(node)
    assert_repair(opened, "but had synced up to")
    assert indexes(opened) == list(range(count(opened)))


def test_an_older_log_that_is_gone_enters_repair(node_with_two_logs: Node, tmp_path: Path, runner: Runner) -> None:
    node = node_with_two_logs.copy(tmp_path / "data")
    node.wal.unlink()
    opened = runner.start(node)
    assert_repair(opened, "but had synced up to")
    assert indexes(opened) == []


def test_a_page_that_a_power_cut_left_as_the_last_sync_wrote_it_makes_no_hole(
    node: Node, tmp_path: Path, runner: Runner
) -> None:
    """Zeros from the end of a batch on are no damage to RocksDB: it goes on with the next block."""
    opened = runner.start(node)
    opened.storage.flush()  # the next change begins another log
    for index in range(SYNCED, 2 * SYNCED):
        batch = opened.storage.new_batch()
        batch.put(Family.LOG, log_key(GROUP, index), bytes(196))
        opened.storage.write(batch)
    killed = node.copy(tmp_path / "killed")
    assert killed.wal.stat().st_size == SYNCED * 256, "a block ends where a batch does"
    overwrite(killed.wal, 10 * 256, bytes(4096 - 10 * 256))
    opened = runner.start(killed)
    assert opened.state is NodeState.WHOLE
    assert indexes(opened) == list(range(SYNCED + 10))
    runner.stop(killed)
    assert runner.start(killed).findings == ()


def test_numbers_that_a_power_cut_took_leave_no_gap(node: Node, tmp_path: Path, runner: Runner) -> None:
    """Tables that were written before it lift the number with which the next log begins."""
    opened = runner.start(node)
    for family in (Family.INDEX, Family.LOG):
        batch = opened.storage.new_batch()
        batch.put(family, log_key(GROUP, SYNCED), b"not synced")
        opened.storage.write(batch)
    assert isinstance(opened.storage, RocksStorage)
    opened.storage._table(Family.INDEX).flush()
    cut = node.copy(tmp_path / "cut")
    for log in cut.database.glob("*.log"):
        os.truncate(log, 0)
    opened = runner.start(cut)
    assert opened.state is NodeState.WHOLE
    write_on(opened, (Family.LOG, log_key(GROUP, SYNCED)))
    opened = runner.start(cut.copy(tmp_path / "killed"))
    assert (opened.state, opened.findings) == (NodeState.WHOLE, ())
    assert indexes(opened) == list(range(SYNCED + 1))


def test_an_old_log_that_still_waits_to_be_deleted_is_no_gap(node: Node, tmp_path: Path, runner: Runner) -> None:
    name, beginning = node.wal.name, node.wal.read_bytes()[: node.synced_bytes // 2]
    vote_again(runner.start(node), HardState(Term(9), NodeId(3)))
    killed = node.copy(tmp_path / "killed")
    (killed.database / name).write_bytes(beginning)
    opened = runner.start(killed)
    assert opened.findings == ()
    assert get_hard_state(opened.storage, GROUP) == HardState(Term(9), NodeId(3))


# --- a damaged database -----------------------------------------------------------------------------------------------


def remove(node: Node, pattern: str) -> None:
    found = list(node.database.glob(pattern))
    assert found, f"{node.database} has no {pattern}"
    for path in found:
        path.unlink()


def spoil(node: Node, pattern: str) -> None:
    found = list(node.database.glob(pattern))
    assert found, f"{node.database} has no {pattern}"
    for path in found:
        path.write_bytes(bytes(path.stat().st_size))


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("harm", [remove, spoil])
@pytest.mark.parametrize("pattern", ["CURRENT", "MANIFEST-*", "*.sst"])
def test_a_database_that_cannot_be_opened_goes_to_quarantine_and_the_node_enters_repair(
    harm: Callable[[Node, str], None], pattern: str, node: Node, runner: Runner
) -> None:
    runner.start(node)
    runner.stop(node)  # what was in the log is in tables now
    harm(node, pattern)
    tables = {path.name for path in node.database.glob("*.sst")}
    opened = runner.start(node)
    assert_repair(opened, "cannot be opened")
    assert count(opened) == 0
    (moved,) = (node.path / "quarantine").glob("*-database/db")
    assert tables <= {path.name for path in moved.iterdir()}


def test_a_deleted_database_enters_repair(node: Node, runner: Runner) -> None:
    shutil.rmtree(node.database)
    assert_repair(runner.start(node), "the database is missing")


def test_an_older_copy_of_the_database_enters_repair(node: Node, tmp_path: Path, runner: Runner) -> None:
    runner.start(node)
    runner.stop(node)
    older = node.copy(tmp_path / "older")
    opened = runner.start(node)
    batch = opened.storage.new_batch()
    batch.put(Family.LOG, log_key(GROUP, SYNCED), b"acknowledged")
    opened.storage.write(batch)
    runner.stop(node)
    shutil.rmtree(node.database)
    shutil.copytree(older.database, node.database)
    opened = runner.start(node)
    assert_repair(opened, "but had synced up to")
    assert count(opened) == SYNCED, "what is there is kept, for the day the node is healed"


def vote_again(opened: Opened, state: HardState) -> None:
    batch = opened.storage.new_batch()
    put_hard_state(batch, GROUP, state)
    opened.storage.write(batch)
    opened.votes.append([VoteRecord(GROUP, state.term, state.vote)])
    opened.storage.sync()
    opened.votes.sync()


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("restored", [("votes",), ("watermark",), ("votes", "watermark")])
def test_an_older_copy_of_a_small_file_beside_the_database_forgets_no_vote(
    restored: tuple[str, ...], node: Node, tmp_path: Path, runner: Runner
) -> None:
    runner.start(node)
    runner.stop(node)
    older = node.copy(tmp_path / "older")
    vote_again(runner.start(node), HardState(Term(9), NodeId(3)))
    runner.stop(node)
    for name in restored:
        shutil.copyfile(older.path / name, node.path / name)
    opened = runner.start(node)
    assert opened.state is NodeState.WHOLE
    assert opened.votes.get(GROUP) == HardState(Term(9), NodeId(3))
    assert count(opened) == SYNCED


def test_an_older_copy_of_all_but_the_watermark_enters_repair(node: Node, tmp_path: Path, runner: Runner) -> None:
    runner.start(node)
    runner.stop(node)
    older = node.copy(tmp_path / "older")
    vote_again(runner.start(node), HardState(Term(9), NodeId(3)))
    runner.stop(node)
    shutil.copyfile(node.path / "watermark", older.path / "watermark")
    assert_repair(runner.start(older), "but had synced up to")


@pytest.mark.parametrize(
    "names", [("db",), ("watermark",), ("db", "votes"), ("db", "watermark"), ("db", "watermark", "votes")]
)
def test_files_of_two_nodes_in_one_folder_never_pass_for_whole(
    names: tuple[str, ...], node: Node, nodes_with_unsynced_tail: list[Node], runner: Runner
) -> None:
    other = nodes_with_unsynced_tail[1]
    for name in names:
        if (node.path / name).is_dir():
            shutil.rmtree(node.path / name)
            shutil.copytree(other.path / name, node.path / name)
        else:
            shutil.copyfile(other.path / name, node.path / name)
    opened = runner.start(node)
    assert count(opened) == 0
    if {"db", "watermark"} <= set(names):
        # These two agree, but the identity is of another node: whose the votes are nobody knows.
        assert opened.state is NodeState.WIPED
        assert "the database belongs to incarnation" in opened.findings[-1].message
    else:
        assert_repair(opened, "but the durability marker belongs to")


def test_a_database_of_another_node_without_a_watermark_to_tell_is_not_used_either(
    node: Node, nodes_with_unsynced_tail: list[Node], runner: Runner
) -> None:
    shutil.rmtree(node.database)
    shutil.copytree(nodes_with_unsynced_tail[1].database, node.database)
    (node.path / "watermark").unlink()
    opened = runner.start(node)
    assert_repair(opened, "the database belongs to incarnation")
    assert count(opened) == 0


def test_the_database_of_another_node_is_not_used(
    node: Node, nodes_with_unsynced_tail: list[Node], runner: Runner
) -> None:
    shutil.rmtree(node.database)
    shutil.copytree(nodes_with_unsynced_tail[1].database, node.database)
    opened = runner.start(node)
    assert_repair(opened, "but the durability marker belongs to")
    assert count(opened) == 0


def test_a_wiped_node_keeps_its_database_in_quarantine(node: Node, runner: Runner) -> None:
    (node.path / "votes").unlink()
    os.truncate(node.wal, node.wal.stat().st_size // 2)
    opened = runner.start(node)
    assert opened.state is NodeState.WIPED
    assert count(opened) == 0
    assert (node.path / "quarantine/0001-wiped/db/CURRENT").exists()
