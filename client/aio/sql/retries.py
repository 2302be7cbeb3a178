"""When to try held rows again. A sweep goes through one topic's held rows in order, a batch at a time."""

from collections.abc import Iterable
from dataclasses import dataclass

from quorumlog.common.backoff import doubled

PAUSE_SECONDS_MIN = 0.1
PAUSE_SECONDS_MAX = 5.0


@dataclass
class Sweep:
    """The progress in one topic."""

    topic: str
    due_at: float
    pause: float = PAUSE_SECONDS_MIN
    promising: bool = False
    """It is the first since the relay took over, or it has sent rows."""
    after: int = 0
    batches: int = 0


class Retries:
    """The sweeps of all topics that have held rows. Those of `topics` are due at once."""

    def __init__(self, topics: Iterable[str], now: float) -> None:
        self._sweeps = {topic: Sweep(topic, now, promising=True) for topic in topics}

    @property
    def promising(self) -> bool:
        """Whether a relay with `until_idle` should go on."""
        return any(sweep.promising for sweep in self._sweeps.values())

    def add(self, topic: str, now: float) -> bool:
        """Note that a topic has held rows. Returns whether that is new."""
        sweep = Sweep(topic, now + PAUSE_SECONDS_MIN)
        return self._sweeps.setdefault(topic, sweep) is sweep

    def due(self, now: float) -> Sweep | None:
        """The sweep that has waited longest, if any is due."""
        first = min(self._sweeps.values(), key=lambda sweep: sweep.due_at, default=None)
        return first if first is not None and first.due_at <= now else None

    def advance(self, sweep: Sweep, last: int, now: float, *, sent: bool, closed: bool) -> None:
        """Note a batch that ended at row `last`, or 0 if it was empty. `closed`: the topic refuses all further rows."""
        if sent:
            sweep.promising, sweep.pause, sweep.batches = True, PAUSE_SECONDS_MIN, 0
        if not last and not sweep.after:
            del self._sweeps[sweep.topic]
        elif closed or not last:
            # A long sweep that sends nothing must leave most of the time to other rows.
            pause = max(sweep.pause, min(60, sweep.batches - 1))
            self._sweeps[sweep.topic] = Sweep(sweep.topic, now + pause, doubled(sweep.pause, PAUSE_SECONDS_MAX))
        else:
            sweep.after, sweep.due_at, sweep.batches = last, now, sweep.batches + 1
