"""Describes and checks the machine that a benchmark runs on."""

import os
import platform
import re
import shutil
from pathlib import Path


def describe() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    cores = f"{os.process_cpu_count()} cores ({model[1] if model else platform.machine()})"
    return f"{cores}, {memory:.0f} GiB, Python {platform.python_version()}"


def require_space(folder: Path, size_bytes: float) -> None:
    """Create the folder, and exit unless its disk has that much free."""
    folder.mkdir(parents=True, exist_ok=True)
    if (free := shutil.disk_usage(folder).free) < size_bytes:
        raise SystemExit(
            f"this run needs {size_bytes / 1e9:.1f} GB, but {folder} has {free / 1e9:.1f} GB free: "
            "choose another disk with --data"
        )
