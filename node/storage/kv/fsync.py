"""Portable disk syncs. On macOS, fsync leaves data in the drive's cache, and there is no fdatasync."""

import fcntl
import os
from pathlib import Path


def sync_file(descriptor: int, *, data_only: bool = False) -> None:
    """Make a file or folder durable. Raises OSError."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    elif data_only and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def flush_drive_cache(folder: Path) -> None:
    """On macOS, flush the drive's cache, which the plain fsync in RocksDB's Rust build does not. A no-op elsewhere."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)
