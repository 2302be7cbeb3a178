"""Message rates and a short history of each queue, from the counters in one user's listings."""

from itertools import pairwise
from typing import Final, NamedTuple

from quorumlog.aio.activity.admin import Activity
from quorumlog.aio.activity.types import QueueActivity
from quorumlog.util.clock import monotonic, wall_ms

CHART_SECONDS: Final = 300
"""How far back the charts reach."""
STEP_SECONDS: Final = 5.0
"""The interval between the samples that are kept, and so the usual period of a rate."""
PERIOD_SECONDS_MIN: Final = 0.5


class Rates(NamedTuple):
    """Messages per second."""

    published: float
    delivered: float
    acked: float


class _Sample(NamedTuple):
    at: float
    time_ms: int
    lengths: tuple[int, int]
    counters: tuple[int, int, int]


def _rates(earlier: _Sample, later: _Sample) -> Rates:
    pairs = zip(earlier.counters, later.counters, strict=True)
    # A new leader counts deliveries from 0.
    return Rates(*(max(0, new - old) / (later.at - earlier.at) for old, new in pairs))


class QueueRates:
    """Samples only when asked, so a rate covers the time since an earlier request."""

    def __init__(self, activity: Activity, timeout: float) -> None:
        self._activity = activity
        self._timeout = timeout
        self._samples: dict[int, list[_Sample]] = {}
        self._changed_ms: dict[int, int] = {}
        self._prune_at = 0.0

    async def sample(self, name: str | None = None, vhost: str | None = None) -> list[QueueActivity]:
        """List queues as `client.activity.queues` does, and record their counters."""
        queues = await self._activity.queues(name, vhost=vhost, timeout=self._timeout)
        self.record(queues, monotonic(), wall_ms())
        return queues

    def record(self, queues: list[QueueActivity], now: float, time_ms: int) -> None:
        """Add a sample of each queue that has all its leaders."""
        if now >= self._prune_at:
            self._prune_at = now + STEP_SECONDS
            for key in [key for key, samples in self._samples.items() if samples[-1].at < now - CHART_SECONDS]:
                del self._samples[key], self._changed_ms[key]
        for queue in queues:
            if queue.complete:
                counters = queue.published, queue.delivered, queue.totals.get("acked", 0)
                self._add(queue.queue_id, _Sample(now, time_ms, (queue.ready, queue.leased), counters))

    def _add(self, key: int, sample: _Sample) -> None:
        samples = self._samples.setdefault(key, [])
        if samples and samples[-1][2:] == sample[2:]:  # an idle queue's samples share their values
            sample = _Sample(sample.at, sample.time_ms, samples[-1].lengths, samples[-1].counters)
        else:
            self._changed_ms[key] = sample.time_ms
        if len(samples) > 1 and samples[-1].at - samples[-2].at < STEP_SECONDS:
            samples.pop()
        samples.append(sample)
        while samples[0].at < sample.at - CHART_SECONDS:
            del samples[0]

    def of(self, queue: QueueActivity) -> Rates | None:
        """The latest rates; None until there are two samples."""
        period = self._period(queue)
        return None if period is None else _rates(*period)

    def growth(self, queue: QueueActivity) -> list[float]:
        """The change per second of the ready and of the leased messages."""
        if (period := self._period(queue)) is None:
            return [0, 0]
        first, last = period
        return [(new - old) / (last.at - first.at) for old, new in zip(first.lengths, last.lengths, strict=True)]

    def _period(self, queue: QueueActivity) -> tuple[_Sample, _Sample] | None:
        if not (queue.complete and (samples := self._samples.get(queue.queue_id))):
            return None
        last = samples[-1]
        first = next((one for one in reversed(samples) if last.at - one.at >= STEP_SECONDS), samples[0])
        return (first, last) if last.at - first.at >= PERIOD_SECONDS_MIN else None

    def idle_since_ms(self, queue: QueueActivity) -> int | None:
        """The time of the first sample that had the present counts; None for an active queue."""
        return self._changed_ms[queue.queue_id] if self.of(queue) == (0, 0, 0) else None

    def points(self, queue: QueueActivity) -> list[dict[str, float | None]]:
        """The history, for charts."""
        if not (samples := self._samples.get(queue.queue_id)):
            return []
        between = [_rates(*pair) for pair in pairwise(samples[:-1])]
        return [
            {"time_ms": sample.time_ms, "ready": sample.lengths[0], "leased": sample.lengths[1]}
            | {f"{name}_per_second": getattr(rates, name, None) for name in Rates._fields}
            for sample, rates in zip(samples, [None, *between, self.of(queue)], strict=False)
        ]
