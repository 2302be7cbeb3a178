"""CPU time, memory and disk writes of processes, from /proc."""

import ctypes
import os
import time
from collections.abc import Sequence
from pathlib import Path

QUIET_CORES = 0.2
QUIET_BYTES_PER_SECOND = 2e6
_LIBC = ctypes.CDLL(None)


def _field(pid: int, file: str, name: str) -> int:
    lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


def _cpu_seconds(file: str) -> float:
    stat = Path(file).read_text().rpartition(")")[2].split()
    return (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK")


def _cpu_clock(pid: int) -> int:
    """A process's CPU clock counts nanoseconds, where /proc counts steps of 10 ms."""
    clock = ctypes.c_int()
    if error := _LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"process {pid} has no CPU clock")
    return clock.value


def written_bytes(pid: int) -> int:
    """Return the bytes that it has sent on their way to a disk; a page counts each time it turns dirty."""
    return _field(pid, "io", "write_bytes")


def read_bytes(pid: int) -> int:
    """Return the bytes that it has read from files, cached or not, with those of its children that have ended."""
    return _field(pid, "io", "rchar")


def rss_megabytes(pids: Sequence[int], *, peak: bool = False) -> float:
    """Return the mean resident memory, now or at each one's highest."""
    return sum(_field(pid, "status", "VmHWM" if peak else "VmRSS") for pid in pids) * 1024 / 1e6 / len(pids)


def cpu_seconds(pids: Sequence[int]) -> float:
    """Return the processor time that they have used together."""
    return sum(time.clock_gettime(_cpu_clock(pid)) for pid in pids)


def main_thread_seconds(pid: int) -> float:
    """Return the processor time of its first thread, which in a node runs the event loop."""
    return _cpu_seconds(f"/proc/{pid}/task/{pid}/stat")


def settle(pids: Sequence[int], *, quiet_seconds: float, seconds_max: float) -> bool:
    """Wait until they have hardly worked or written for `quiet_seconds`; return whether it came to that."""
    for _ in range(max(1, round(seconds_max / quiet_seconds))):
        cpu, written = cpu_seconds(pids), sum(map(written_bytes, pids))
        time.sleep(quiet_seconds)
        cores = (cpu_seconds(pids) - cpu) / quiet_seconds
        rate = (sum(map(written_bytes, pids)) - written) / quiet_seconds
        if cores < QUIET_CORES and rate < QUIET_BYTES_PER_SECOND:
            return True
    return False
