"""Interrupts a salvage, which may take hours, when the node is told to stop.

To the salvage that is a disk that fails: what is copied from stays as it is, and nothing is held against it. Ending the
process instead would count as an attempt (storage/startup/attempts.py), and the third one give up the group that it was
at.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path
from typing import cast

from quorumlog.node.errors import StorageFailed
from quorumlog.node.storage.datadir.database import COPY_NAME, StorageOpener
from quorumlog.node.storage.kv.interface import Family, RecoveryMode, Storage, WriteBatch


class Interrupted(StorageFailed):
    """A copy was broken off because the node stops; the next one starts over."""


class _Copy:
    """A database that is being filled, and then read through."""

    def __init__(self, storage: Storage, stopping: threading.Event) -> None:
        self._storage = storage
        self._stopping = stopping

    def write(self, batch: WriteBatch) -> None:
        self._check()
        self._storage.write(batch)

    def get_many(self, family: Family, keys: Sequence[bytes]) -> list[bytes | None]:
        self._check()
        return self._storage.get_many(family, keys)

    def _check(self) -> None:
        if self._stopping.is_set():
            raise Interrupted("copying was interrupted because the node is stopping")

    def __getattr__(self, name: str) -> object:
        return getattr(self._storage, name)


def interruptible(opener: StorageOpener, stopping: threading.Event) -> StorageOpener:
    """An opener whose copies raise Interrupted once `stopping` is set. Other databases are opened as they are."""

    def open_storage(path: Path, mode: RecoveryMode) -> Storage:
        storage = opener(path, mode)
        return cast("Storage", _Copy(storage, stopping)) if path.name == COPY_NAME else storage

    return open_storage
