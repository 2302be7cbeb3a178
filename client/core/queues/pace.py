"""How long a worker's jobs take, and so how many are worth holding ahead. `growth.py` acts on it."""

from collections import deque
from collections.abc import Callable
from typing import override

from quorumlog.core.queues.job import Job

AHEAD_SECONDS = 0.05
"""The jobs ahead are as many as the handlers finish in this time."""
SHORT_SECONDS = 0.02
"""Jobs that take longer on average gain too little from a saved round trip."""
SLOW_SECONDS = 0.05
"""A handler that has run this long is not expected to take another job soon."""
SAMPLES_MIN = 8
SAMPLES_MAX = 64
AHEAD_PER_SAMPLE = 8
"""So a few short jobs allow little, and 512 are the most."""


class Pace:
    """How long the handlers of one `run` take. Safe in any thread."""

    def __init__(self, concurrency: int, now: Callable[[], float]) -> None:
        self.concurrency = concurrency
        self.running: dict[Job, float] = {}
        """The jobs in a handler, and since when."""
        self.durations: deque[float] = deque(maxlen=SAMPLES_MAX)
        """The seconds that the latest jobs took."""
        self._now = now

    def begin(self, job: Job) -> None:
        self.running[job] = self._now()

    def end(self, job: Job) -> None:
        """The job's thread, task or process is free or replaced. A second call does nothing."""
        if (began := self.running.pop(job, None)) is not None:
            self.durations.append(self._now() - began)

    def ahead(self) -> int:
        """How many jobs are worth holding beyond the concurrency."""
        durations = self.durations.copy()
        if len(durations) < SAMPLES_MIN or (mean_seconds := sum(durations) / len(durations)) > SHORT_SECONDS:
            return 0
        flowing = max(0, self.concurrency - len(self.slow_jobs()))
        return int(min(flowing * AHEAD_SECONDS / max(mean_seconds, 1e-6), AHEAD_PER_SAMPLE * len(durations)))

    def slow_jobs(self) -> list[Job]:
        """The jobs that have been running for SLOW_SECONDS."""
        before = self._now() - SLOW_SECONDS
        return [job for job, began in self.running.copy().items() if began <= before]


class LoopPace(Pace):
    """How long the body of `for job in worker` takes: from one job until the request for the next."""

    def __init__(self, now: Callable[[], float]) -> None:
        super().__init__(1, now)
        self.is_serial = True
        """False for good once the program has asked for a job while it had an unsettled one. It may then rely on the
        prefetch to limit its threads or tasks.
        """
        self._latest: Job | None = None
        """The job that the program got last, until it asks again."""

    @override
    def begin(self, job: Job) -> None:
        if self.is_serial:
            self._latest = job
            super().begin(job)

    def on_asked(self) -> None:
        """The program asks for a job."""
        if (job := self._latest) is not None:
            self._latest = None
            if not job._settled:
                self.is_serial = False
            self.end(job)

    @override
    def ahead(self) -> int:
        return super().ahead() if self.is_serial else 0
