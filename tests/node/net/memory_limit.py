"""What Linux says of the memory of a process, and a limit that it enforces."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


def peak_bytes(pid: int) -> int:
    """The most that was resident since this was asked last."""
    (kibibytes,) = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return int(kibibytes) << 10


@contextmanager
def limited(pid: int, size_bytes: int) -> Iterator[bool]:
    """Keep a process that has just begun in a cgroup below ours; tells whether one could be made."""
    ours = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    controller, limit = ("memory", "memory.limit_in_bytes") if "memory" in ours else ("", "memory.max")
    group = Path(f"/sys/fs/cgroup/{controller}{ours.get(controller, '')}") / f"quorumlog-{pid}"
    made = False
    with suppress(OSError):
        group.mkdir()
        with (group / limit).open("r+") as file:
            file.write(str(size_bytes))
        (group / "cgroup.procs").write_text(str(pid))
        made = True
    try:
        yield made
    finally:
        if made:
            with suppress(ProcessLookupError):
                (group.parent / "cgroup.procs").write_text(str(pid))
        if group.exists():
            group.rmdir()
