"""The recent samples of a cluster, from which rates and backlogs are computed."""

from collections import deque
from typing import Final

from quorumlog.tools.diagnosis.backlogs import has_backlog, seconds_to_judge
from quorumlog.tools.diagnosis.causes import Diagnosis
from quorumlog.tools.diagnosis.findings import diagnoses_of
from quorumlog.tools.diagnosis.sample import Sample
from quorumlog.tools.diagnosis.stalls import Stalls
from quorumlog.tools.diagnosis.view import View, view_of

MEMORY_SECONDS: Final = 30.0
"""Backlogs are judged over this long. Over a few seconds, as in `doctor`, a slow consumer's finding would flap."""


class History:
    """Shared by `top` and the web console."""

    def __init__(self) -> None:
        self._samples: deque[Sample] = deque()
        self._stalls = Stalls()

    def restart(self) -> None:
        """After a pause, rates and backlogs are judged anew. A member that is still stalled keeps its time."""
        self._samples.clear()

    @property
    def seconds_until_judged(self) -> float:
        """How much later a sample must be to show what does not keep up; 0 if the findings are complete."""
        first = self._samples[0]
        latest = self._samples[-1]
        return max(0, seconds_to_judge(latest) - (latest.at - first.at)) if has_backlog(latest) else 0

    def add(self, sample: Sample) -> tuple[View, list[Diagnosis]]:
        """Return the view and all findings at the time of `sample`. The first view has no rates."""
        samples = self._samples
        previous = samples[-1] if samples else sample
        samples.append(sample)
        while len(samples) > 1 and samples[1].at <= sample.at - MEMORY_SECONDS:
            samples.popleft()
        while sample.examination.coordinated.complete and not samples[0].examination.coordinated.complete:
            samples.popleft()  # a group that it lacks could not be judged
        self._stalls.add(sample)
        diagnoses = diagnoses_of(samples[0], sample, self._stalls)
        return view_of(previous, sample, diagnoses), diagnoses
