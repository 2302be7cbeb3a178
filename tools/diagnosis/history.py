"""The recent samples of a cluster, from which rates and backlogs are computed."""

from collections import deque
from typing import Final

from quorumlog.tools.diagnosis.causes import Diagnosis
from quorumlog.tools.diagnosis.findings import diagnoses_of
from quorumlog.tools.diagnosis.sample import Sample
from quorumlog.tools.diagnosis.view import View, view_of

MEMORY_SECONDS: Final = 30.0
"""Backlogs are judged over this long. Over a few seconds, as in `doctor`, a slow consumer's finding would flap."""


class History:
    """Shared by `top` and the web console."""

    def __init__(self) -> None:
        self._samples: deque[Sample] = deque()

    def add(self, sample: Sample) -> tuple[View, list[Diagnosis]]:
        """Return the view and all findings at the time of `sample`. The first view has no rates."""
        samples = self._samples
        previous = samples[-1] if samples else sample
        samples.append(sample)
        while len(samples) > 1 and samples[1].at <= sample.at - MEMORY_SECONDS:
            samples.popleft()
        diagnoses = diagnoses_of(samples[0], sample)
        return view_of(previous, sample, diagnoses), diagnoses
