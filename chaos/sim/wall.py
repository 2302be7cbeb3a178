"""Real and CPU time. No other module of the simulator reads the machine's clocks."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import FrameType
from typing import Final, override

SAMPLE_SECONDS: Final = 0.001
_SIMULATOR: Final = ("quorumlog.chaos", "quorumlog.node.storage.kv.memory", "quorumlog.node.storage.datadir.memory")


def seconds() -> float:
    """Real monotonic seconds."""
    return time.monotonic()


def cpu_seconds() -> float:
    """The CPU seconds that this process has used."""
    return time.process_time()


@contextmanager
def cpu_limit(limit_seconds: float) -> Iterator[None]:
    """Raise TimeoutError in the body after `limit_seconds` of CPU time. Main thread only."""

    def expire(*_: object) -> None:
        raise TimeoutError(f"no end after {limit_seconds:g} s of processor time")

    before = signal.signal(signal.SIGVTALRM, expire)
    signal.setitimer(signal.ITIMER_VIRTUAL, limit_seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)


@dataclass(slots=True)
class CpuSplit:
    """CPU seconds, by whose code was running."""

    product: float = 0.0
    simulator: float = 0.0

    @override
    def __str__(self) -> str:
        return f"CPU: product {self.product:.0f} s, simulator {self.simulator:.0f} s"


@contextmanager
def cpu_split() -> Iterator[CpuSplit]:
    """Sample the stack. A library's time goes to its caller. For the main thread."""
    split = CpuSplit()
    sampled_at = cpu_seconds()

    def sample(_: int, frame: FrameType | None) -> None:
        nonlocal sampled_at
        while frame is not None and not frame.f_globals.get("__name__", "").startswith("quorumlog."):
            frame = frame.f_back
        spent = cpu_seconds() - sampled_at
        sampled_at += spent
        if frame is None or frame.f_globals["__name__"].startswith(_SIMULATOR):
            split.simulator += spent
        else:
            split.product += spent

    before = signal.signal(signal.SIGVTALRM, sample)
    signal.setitimer(signal.ITIMER_VIRTUAL, SAMPLE_SECONDS, SAMPLE_SECONDS)
    try:
        yield split
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
