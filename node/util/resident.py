"""The memory that this process uses."""

import resource
from pathlib import Path


def resident_bytes() -> int:
    """0 on a system without /proc."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()
    except OSError:
        return 0
