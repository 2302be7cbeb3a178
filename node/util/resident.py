"""The memory that this process uses."""

import resource
from pathlib import Path


def resident_bytes() -> int:
    """The size of this process's resident memory; 0 on a system without /proc."""
    try:
        resident_pages = int(Path("/proc/self/statm").read_text().split()[1])
        return resident_pages * resource.getpagesize()
    except OSError:
        return 0
