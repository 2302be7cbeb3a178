"""Where a backup folder is kept: on a disk or in a bucket."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from quorumlog.errors import Fatal

DATA = "backup-data"


class BackupError(Fatal):
    """A backup cannot be written, read or restored."""


class Store(Protocol):
    """Files by their path in the folder. Methods block, may run in several threads, and raise StoreError or OSError."""

    location: str

    def locked(self, *, write: bool) -> AbstractContextManager[None]:
        """Admit only one writer. It creates the folder."""

    def names(self) -> list[str]:
        """The files and subfolders at the top."""

    def sizes(self, subfolder: str) -> Mapping[str, int]:
        """The files directly in a subfolder. Only for the writer."""

    def scan(self) -> Mapping[str, int]:
        """The current size of every file below DATA."""

    def read(self, path: str, limit: int) -> tuple[int, bytes] | None:
        """A file's size, and its content unless that exceeds `limit`. None if it is missing."""

    def write(self, path: str, data: bytes, *, replace: bool = False) -> None:
        """Store a data file atomically and durably. Without `replace`, one that is there may stay."""

    def commit(self, path: str, data: bytes) -> None:
        """Store a new manifest, if the lock is still held."""

    def delete(self, paths: Sequence[str]) -> None:
        """Delete files, if the lock is still held. Manifests are gone for good when this returns."""


def check_usable(store: Store) -> None:
    """Refuse to write among somebody's other files."""
    visible = {name for name in store.names() if not name.startswith(".") and name != "lost+found"}
    if visible and DATA not in visible:
        raise BackupError(f"{store.location} is neither empty nor a backup folder", hint="name a new folder")
