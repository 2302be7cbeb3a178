"""The time that a run costs: the only place of the simulator that asks the machine."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager


def seconds() -> float:
    """Seconds that pass outside, from any beginning."""
    return time.monotonic()


def cpu_seconds() -> float:
    """Seconds for which this process has had a processor."""
    return time.process_time()


@contextmanager
def cpu_limit(limit_seconds: float) -> Iterator[None]:
    """Raise TimeoutError in what has computed for so long. For the main thread."""

    def expire(*_: object) -> None:
        raise TimeoutError(f"no end after {limit_seconds:g} s of processor time")

    before = signal.signal(signal.SIGVTALRM, expire)
    signal.setitimer(signal.ITIMER_VIRTUAL, limit_seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
