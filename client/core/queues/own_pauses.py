"""The pauses that a client's workers have asked for, until the nodes have acted on them.

A node has its workers give back the jobs that a pause covers. But that takes a round trip, and the program may ask for
its next job at once.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from quorumlog.common.queues.key_hashes import key_hash_of
from quorumlog.core.queues.job import Job
from quorumlog.proto import client_pb2 as pb

CONFIRMED_SECONDS = 5.0
"""How long a pause still counts here after its commit, in case another partition hears of it late. From then on the
nodes alone decide, because an operator may end it early.
"""

type _Scope = tuple[str, int | None]
"""A queue's name, and a key's hash or None for all its jobs."""


@dataclass(slots=True)
class _Hold:
    until: float


class OwnPauses:
    """Safe in any thread."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.holds: dict[_Scope, _Hold] = {}
        """Empty if nothing is paused. Some may be over."""
        self._now = now
        self._lock = threading.RLock()  # a signal handler may release a job

    def add(self, job: Job, settlement: pb.Settlement) -> None:
        """The job is being released with a pause."""
        key = key_hash_of(job._record) if settlement.pause == pb.Settlement.PAUSE_KEY else None
        hold = _Hold(self._now() + settlement.delay_ms / 1000)
        with self._lock:
            if (earlier := self.holds.pop((job.queue, key), None)) is not None:
                hold.until = max(hold.until, earlier.until)
            self.holds[job.queue, key] = hold
        assert job._future is not None
        job._future.on_done(partial(self._on_confirmed, hold))

    def _on_confirmed(self, hold: _Hold) -> None:
        hold.until = min(hold.until, self._now() + CONFIRMED_SECONDS)

    def covers(self, job: Job) -> bool:
        """Whether the job must not start now."""
        now = self._now()
        with self._lock:
            while self.holds and self.holds[oldest := next(iter(self.holds))].until <= now:
                del self.holds[oldest]
            holds = self.holds.get((job.queue, None)), self.holds.get((job.queue, key_hash_of(job._record)))
        return any(hold is not None and now < hold.until for hold in holds)
