"""A backup folder: numbered manifests, and immutable data files whose names end in their size and SHA-256."""

import json
import os
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple, TypeVar

from google.protobuf.message import DecodeError, Message

from quorumlog.errors import Fatal
from quorumlog.proto.backup_pb2 import Contents

FORMAT = 1
MANIFEST_BYTES_MAX = 1 << 16
DAMAGED_HINT = "fetch the file from another copy, try another --number, or delete the file and create a new backup"

_MANIFEST = re.compile(r"backup-([0-9]{6,})\.json")
_DATA = re.compile(r"(?:[0-9a-f-]+/([0-9]+)-([0-9]+)-([0-9]+)-)?(?P<size>[0-9]+)-(?P<hash>[0-9a-f]{64})\.pb")
_DATA_FOLDER = "backup-data"
_TEMPORARY = "partial-"
_M = TypeVar("_M", bound=Message)


class BackupError(Fatal):
    """A backup cannot be written, read or restored."""


class LogFile(NamedTuple):
    """The entries from index `first` to `last`, the last of which has `term`."""

    first: int
    last: int
    term: int
    name: str


class Backup(NamedTuple):
    """One complete backup."""

    number: int
    contents_file: str
    contents: Contents

    @property
    def created_at(self) -> str:
        """It has everything that was acknowledged before this time."""
        return f"{datetime.fromtimestamp(self.contents.created_at_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"

    @property
    def backup_id(self) -> bytes:
        """The same in every copy of the folder."""
        return bytes.fromhex(_parse(self.contents_file)["hash"])

    @property
    def files(self) -> set[str]:
        """The data files that it needs."""
        partitions = self.contents.partitions.values()
        return {self.contents_file, *(name for one in partitions for name in (one.state, one.timers, *one.logs))}


def size_of(name: str) -> int:
    """The size that a data file must have."""
    return int(_parse(name)["size"])


def _parse(name: str) -> re.Match[str]:
    if (match := _DATA.fullmatch(name)) is None:
        raise BackupError(f"the backup is damaged: {name!r:.200} is not the name of a data file", hint=DAMAGED_HINT)
    return match


class Folder:
    """Methods block, and raise BackupError or OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._data = path / _DATA_FOLDER

    @contextmanager
    def locked(self, *, write: bool) -> Iterator[None]:
        """Admit one writer or many readers. A writer creates the folder."""
        import fcntl  # the other commands also run on Windows

        if write and not self.path.exists():
            self.path.mkdir(0o700, parents=True)
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            try:
                fcntl.flock(descriptor, (fcntl.LOCK_EX if write else fcntl.LOCK_SH) | fcntl.LOCK_NB)
            except BlockingIOError:
                raise BackupError(f"another backup command is using {self.path}", hint="wait for it") from None
            if write and not self._data.exists():
                if any(one.name[0] != "." and one.name != "lost+found" for one in self.path.iterdir()):
                    raise BackupError(f"{self.path} is neither empty nor a backup folder", hint="name a new folder")
                self._data.mkdir(0o700)
            yield
        finally:
            os.close(descriptor)

    def numbers(self) -> list[int]:
        """The complete backups, oldest first."""
        return sorted(int(match[1]) for one in self.path.iterdir() if (match := _MANIFEST.fullmatch(one.name)))

    def load(self, number: int | None = None) -> Backup:
        """Read a backup's table of contents; by default the newest one's."""
        if not (numbers := self.numbers()):
            hint = "check the path; if quorumlog backup create was interrupted, run it again"
            raise BackupError(f"{self.path} has no complete backup", hint=hint)
        if (number := number or numbers[-1]) not in numbers:
            raise BackupError(f"{self.path} has no backup {number}", hint=f"it has {numbers[0]} to {numbers[-1]}")
        path = self._manifest(number)
        try:
            with path.open("rb") as file:
                manifest = json.loads(file.read(MANIFEST_BYTES_MAX))
            if int(manifest["format"]) != FORMAT:
                message = f"{path} has format {manifest['format']!r:.20}, and this version reads format {FORMAT}"
                raise BackupError(message, hint="use the version of quorumlog that made it, or a newer one")
            name = str(manifest["contents"])
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
            cause = f"it lacks {error}" if isinstance(error, KeyError) else error
            raise BackupError(f"{path} is damaged: {cause}", hint=DAMAGED_HINT) from None
        try:
            return Backup(number, name, self.parse(name, Contents))
        except BackupError as error:
            hint = f"fetch that file from another copy, or give this backup up by deleting {path}"
            raise BackupError(f"cannot read backup {number}: {error.message}", hint=hint) from None

    def commit(self, contents: Contents) -> Backup:
        """Complete a backup whose data files are written."""
        backup = Backup(max(self.numbers(), default=0) + 1, self.store(contents), contents)
        manifest = {"format": FORMAT, "created_at": backup.created_at, "contents": backup.contents_file}
        self._write(self._manifest(backup.number), json.dumps(manifest, indent=2).encode() + b"\n")
        return backup

    def prune(self, keep: int | None) -> None:
        """Delete all but the newest `keep` backups, then the data files that no backup needs."""
        numbers = self.numbers()
        kept = numbers[-keep:] if keep else numbers
        needed = {name for number in kept for name in self.load(number).files}
        for number in numbers[: -len(kept)]:
            self._manifest(number).unlink()
        _sync(self.path)
        for path in sorted(self._data.rglob("*"), reverse=True):
            name = path.relative_to(self._data).as_posix()
            if name.startswith(_TEMPORARY) or (_DATA.fullmatch(name) and name not in needed):
                path.unlink()
            elif path.is_dir() and not any(path.iterdir()):
                path.rmdir()

    def log_files(self, partition: str) -> list[LogFile]:
        """The log files of the right size in a partition's subfolder, also those of an interrupted backup."""
        return sorted(
            LogFile(int(match[1]), int(match[2]), int(match[3]), match[0])
            for path in (self._data / partition).glob("*.pb")
            if (match := _DATA.fullmatch(f"{partition}/{path.name}")) and path.stat().st_size == int(match["size"])
        )

    def store_log(self, partition: str, first: int, last: int, term: int, data: bytes) -> LogFile:
        """Write a log file."""
        (self._data / partition).mkdir(0o700, exist_ok=True)
        return LogFile(first, last, term, self._store(f"{partition}/{first}-{last}-{term}-", data))

    def store(self, message: Message) -> str:
        """Write any other data file, and return its name."""
        return self._store("", message.SerializeToString(deterministic=True))

    def _store(self, prefix: str, data: bytes) -> str:
        name = f"{prefix}{len(data)}-{sha256(data).hexdigest()}.pb"
        try:
            self.read(name)
        except BackupError:
            self._write(self._data / name, data)
        return name

    def read(self, name: str) -> bytes:
        """Read a data file, and check its size and checksum."""
        expected, path = _parse(name), self._data / name
        if not path.is_file():
            problem = "is missing"
        elif (size := path.stat().st_size) != int(expected["size"]):
            problem = f"has {size} bytes instead of {expected['size']}"
        elif sha256(data := path.read_bytes()).hexdigest() != expected["hash"]:
            problem = "does not match its checksum"
        else:
            return data
        raise BackupError(f"{path} {problem}", hint=DAMAGED_HINT)

    def parse(self, name: str, kind: type[_M]) -> _M:
        """Read and decode a data file."""
        try:
            return kind.FromString(self.read(name))
        except DecodeError:
            raise BackupError(f"{self._data / name} cannot be decoded", hint=DAMAGED_HINT) from None

    def _manifest(self, number: int) -> Path:
        return self.path / f"backup-{number:06}.json"

    def _write(self, path: Path, data: bytes) -> None:
        descriptor, temporary = tempfile.mkstemp(prefix=_TEMPORARY, dir=self._data)  # with mode 0600
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(descriptor)
            Path(temporary).replace(path)
        finally:
            with suppress(FileNotFoundError):
                Path(temporary).unlink()
        _sync(path.parent)


def _sync(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
