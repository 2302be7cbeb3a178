"""Each run of `backup create` verifies a share of the old files, and prunes safely without reading the rest.

A `Rotation` records when each file was last found intact, and so decides which files are due.
"""

import asyncio
import random

import pytest

from quorumlog.proto.backup_pb2 import Contents, LogPosition
from quorumlog.tools.backup import rotation, upkeep
from quorumlog.tools.backup.disk import Disk
from quorumlog.tools.backup.folder import Folder
from quorumlog.tools.backup.rotation import DAY_MS, ROTATION_DAYS, Rotation
from quorumlog.tools.backup.store import DATA

FILE_BYTES = 8 << 20


@pytest.mark.parametrize("days_apart", [0, 1, 7, -1])
def test_no_file_waits_longer_than_a_month_while_files_come_and_go(days_apart):
    """Runs are `days_apart` by the clock. If that stands still or goes back, each run counts as one day."""
    rng = random.Random(days_apart)
    record = Rotation()
    sizes = {f"first-{number}": FILE_BYTES for number in range(600)}
    last_read_in_run = {}
    for run in range(100):
        record = Rotation.decode(record.encode())
        due = record.advance(sizes, (1000 + run * days_apart) * DAY_MS)
        record.record(problems=dict.fromkeys(due, ""))  # all are intact
        old_bytes = sum(sizes[name] for name in due if name in last_read_in_run)
        last_read_in_run |= dict.fromkeys(due, run)
        assert max(run - last_read_in_run[name] for name in sizes) * max(1, days_apart) < ROTATION_DAYS
        # A day's share is a thirtieth of the bytes; 5% leaves some slack.
        assert old_bytes <= 0.05 * max(1, days_apart) * sum(sizes.values())
        for name in rng.sample(sorted(sizes), rng.randrange(8)):
            del sizes[name]
        sizes |= {f"{run}-{number}": rng.randrange(FILE_BYTES) for number in range(rng.randrange(12))}


@pytest.mark.parametrize(
    "data",
    [b"", b"\xff", b"[]", b"[" * 100_000, b'{"day": "1"}', b'{"verified_on": []}', b'{"verified_on": {"a": 9}}'],
    ids=lambda data: repr(data[:30]),
)
def test_a_damaged_record_makes_every_file_due(data):
    sizes = dict.fromkeys("abc", FILE_BYTES)
    assert Rotation.decode(data).advance(sizes, 0) == set(sizes)


def commit(folder, names):
    """Complete a backup of one partition that needs exactly these data files."""
    return folder.commit(Contents(partitions={1: {"state": names[0], "timers": names[0], "logs": names}}))


def spoil(path):
    path.write_bytes(b"x" * path.stat().st_size)


@pytest.mark.parametrize("seed", range(20))
def test_pruning_never_deletes_the_last_intact_backup(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("os.fsync", lambda _: None)
    rng = random.Random(seed)
    folder = Folder(tmp_path)
    with folder.locked(write=True):
        names = [folder.store(LogPosition(term=term)) for term in range(1, 9)]
        backups = [commit(folder, rng.sample(names, 3)) for _ in range(6)]
    damaged = rng.sample(names, 3)
    for name in damaged:
        spoil(tmp_path / DATA / name)
    intact = {one.number for one in backups if one.files.isdisjoint(damaged)}
    upkeep.prune(Folder(tmp_path), keep=rng.choice([1, 2]))
    left = set(folder.numbers())
    assert bool(intact & left) == bool(intact)
    assert all(one.files <= folder.sizes().keys() for one in backups if one.number in left)


def test_runs_read_a_share_until_they_find_damage_and_then_remember_it(tmp_path, monkeypatch):
    def run():
        """Verify, add a backup and prune. Returns the log files that were read, and the warnings."""
        read.clear()
        with folder.locked(write=True):
            record = asyncio.run(upkeep.verify_old_files(folder, lambda *_: None))
            commit(folder, names)
            warnings = upkeep.prune(folder, keep=2)
            folder.save_rotation(record)
        return read.intersection(names), warnings

    def recording_read(self, path, limit, real=Disk.read):
        read.add(path.removeprefix(f"{DATA}/"))
        return real(self, path, limit)

    read = set()
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(Disk, "read", recording_read)
    monkeypatch.setattr(rotation, "SHARE_BYTES_MIN", 0)
    folder = Folder(tmp_path)
    with folder.locked(write=True):
        logs = [folder.store_log("a", first=index, last=index, term=1, data=bytes(1000)) for index in range(30)]
    names = [log.name for log in logs]
    assert run() == (set(names), [])  # no file has been verified yet
    for _ in range(3):
        last_read, warnings = run()
        assert len(last_read) <= 2
        assert warnings == []
    assert folder.numbers() == [3, 4]

    spoil(tmp_path / DATA / min(last_read))
    # The run that comes to the damaged file reads all the others too.
    assert any(run()[0] == set(names) for _ in range(ROTATION_DAYS))
    kept = folder.numbers()
    last_read, warnings = run()
    # The next reads only its share and the damaged file. Every backup needs that file, so none is pruned.
    assert len(last_read) <= 3
    assert folder.numbers()[:-1] == kept
    assert len(warnings) == len(kept) + 1
