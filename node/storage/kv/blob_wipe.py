"""Overwrites deleted entries in a blob file with zeros.

Nearly every file holds a few short-lived entries. Copying the others to get rid of these would rewrite the whole
database in every erase pass. RocksDB reads a blob only through its key, and keeps no checksum of a whole file.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.storage.kv.blob_files import Blob, read_chunks
from quorumlog.node.storage.kv.interface import Family, Storage


def wipe_unused(path: Path, storage: Storage) -> int:
    """Zero the values that their keys no longer have. Returns the number of records. Raises OSError, StorageFailed."""
    count, unused = 0, list[Blob]()
    with path.open("r+b") as file:
        if os.fstat(file.fileno()).st_nlink > 1:
            raise OSError(errno.EMLINK, "a hard link may belong to an older copy of the database", str(path))
        for blobs in read_chunks(path):
            count += len(blobs)
            for blob, current in _current_values(storage, blobs):
                file.seek(blob.value_position)
                if (value := file.read(blob.value_bytes)) != current and value != bytes(blob.value_bytes):
                    unused.append(blob)
        if unused:
            storage.sync()  # or a power cut could undo a deletion whose value is gone
            for blob in unused:
                file.seek(blob.value_position)
                file.write(bytes(blob.value_bytes))
            file.flush()
            os.fsync(file.fileno())
    return count


def _current_values(storage: Storage, blobs: list[Blob]) -> list[tuple[Blob, bytes | None]]:
    """Leaves out keys that cannot be read: a salvage may need their blobs."""
    try:
        return list(zip(blobs, storage.get_many(Family.LOG, [blob.key for blob in blobs]), strict=True))
    except StorageCorrupt:
        return [] if len(blobs) == 1 else [pair for blob in blobs for pair in _current_values(storage, [blob])]
