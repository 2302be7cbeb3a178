"""Listing and pruning a folder in which files are damaged."""

import errno
import json
from pathlib import Path

import pytest

from quorumlog.cli.main import main
from quorumlog.proto.backup_pb2 import Contents, LogPosition
from quorumlog.tools.backup.disk import Disk
from quorumlog.tools.backup.folder import Folder
from quorumlog.tools.backup.store import DATA, BackupError
from quorumlog.tools.backup.upkeep import prune
from tests.harness.unreadable import fail_stat


@pytest.fixture
def files(tmp_path):
    """Makes four backups, and returns the file that only each one has."""
    with (folder := Folder(tmp_path)).locked(write=True):
        names = {number: folder.store(LogPosition(term=number)) for number in (1, 2, 3, 4)}
        for name in names.values():
            folder.commit(Contents(partitions={1: {"state": name, "timers": name}}))
    return {number: tmp_path / DATA / name for number, name in names.items()}


@pytest.mark.parametrize(("damaged", "keep", "left"), [(4, 1, [3, 4]), (3, 2, [2, 3, 4]), (2, 2, [3, 4])])
def test_only_intact_backups_count_toward_keep(tmp_path, files, damaged, keep, left):
    files[damaged].write_bytes(b"xx")
    assert len(prune(Folder(tmp_path), keep)) == (damaged in left)
    assert Folder(tmp_path).numbers() == [number for number in files if files[number].exists()] == left


def test_nothing_is_pruned_while_a_kept_manifest_is_unreadable(tmp_path, files):
    (tmp_path / "backup-000003.json").write_text("{")
    for keep in 2, None:
        with pytest.raises(BackupError, match="backup-000003"):
            prune(Folder(tmp_path), keep)
    assert all(path.exists() for path in files.values())
    assert (prune(Folder(tmp_path), 1), Folder(tmp_path).numbers()) == ([], [4])


def test_a_store_that_damages_writes_completes_no_backup(tmp_path, monkeypatch):
    commit = Disk.commit
    monkeypatch.setattr(Disk, "commit", lambda self, path, data: commit(self, path, data[::-1]))
    with (folder := Folder(tmp_path)).locked(write=True), pytest.raises(BackupError, match="checksum"):
        folder.commit(Contents(created_at_ms=1))
    assert folder.numbers() == []


def test_list_shows_every_backup_also_while_one_is_created(tmp_path, files, capsys):
    def states(*options):
        code = main(["backup", "list", str(tmp_path), "--output", "json", *options])
        return code, [one["state"] for one in json.loads(capsys.readouterr().out)]

    with Folder(tmp_path).locked(write=True):
        assert states() == (0, ["complete"] * 4)
    (tmp_path / "backup-000001.json").write_text("{")
    files[2].unlink()
    files[3].write_bytes(b"xx")
    assert states() == (1, ["damaged", "damaged", "complete", "complete"])
    assert states("--verify") == (1, ["damaged", "damaged", "damaged", "verified"])
    assert main(["backup", "list", str(tmp_path)]) == 1
    said = capsys.readouterr()
    assert said.out.count("damaged") == 2
    assert "--verify" in said.err


def test_files_that_the_user_may_not_read_are_not_called_missing(tmp_path, files, monkeypatch, capsys):
    fail_stat(monkeypatch, *(tmp_path / DATA).iterdir())
    assert main(["backup", "verify", str(tmp_path)]) == 1
    said = "".join(capsys.readouterr())
    assert "Permission denied" in said
    assert "missing" not in said


def test_a_file_on_a_bad_sector_counts_as_damaged_and_is_replaced(tmp_path, files, monkeypatch):
    def read_bytes(path, real=Path.read_bytes):
        if path.stat().st_ino == bad:
            raise OSError(errno.EIO, "Input/output error")
        return real(path)

    (link := tmp_path / "keeps the inode").hardlink_to(files[4])
    bad, folder = link.stat().st_ino, Folder(tmp_path)
    monkeypatch.setattr(Path, "read_bytes", read_bytes)
    assert (len(prune(folder, 1)), folder.numbers()) == (1, [3, 4])
    folder.store(LogPosition(term=4))
    assert (prune(folder, 1), folder.numbers()) == ([], [4])
