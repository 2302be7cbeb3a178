"""The memory that this process uses."""

import psutil


def resident_bytes() -> int:
    """The size of this process's resident memory; 0 while it has no file descriptor left to ask with."""
    try:
        return psutil.Process().memory_info().rss
    except OSError:
        return 0
