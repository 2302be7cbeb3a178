"""The only module of the client that reads the system clock.

The cores take `now` as an argument, so that tests can let minutes pass without waiting for them.
"""

import sys
import time
from collections.abc import Callable

SIGNAL_SECONDS = 0.1
"""The longest single blocking wait. A signal that arrives just before a wait, or in another thread, does not end it,
and Python runs the handler only when the main thread continues.
"""


def monotonic() -> float:
    """Return monotonic seconds; only differences mean something."""
    return time.monotonic()


def monotonic_function() -> Callable[[], float]:
    """Return a faster `monotonic`, for loops that read the clock for every record."""
    return time.monotonic


def asleep() -> float:
    """Return the seconds that the machine has slept, which `monotonic` leaves out on Linux and macOS; only differences
    mean something."""
    if sys.platform == "win32":
        return 0.0
    return time.clock_gettime(time.CLOCK_BOOTTIME if sys.platform == "linux" else time.CLOCK_MONOTONIC) - monotonic()


def wall_seconds() -> float:
    """Return seconds since 1970-01-01 UTC. It may jump either way: for timestamps, never for waiting."""
    return time.time()


def wall_ms() -> int:
    """Return milliseconds since 1970-01-01 UTC, as `wall_seconds`."""
    return time.time_ns() // 1_000_000


def sleep(seconds: float) -> None:
    """Wait. Only for commands and threads that have nothing else to do."""
    time.sleep(seconds)
