"""The append times that a file keeps, by which a table chooses among a key's records in several partitions.

Most timestamps are times of sending, which serve as well. So a file keeps append times only where they are not, as in
a backfill. Times are milliseconds since 1970.
"""

import json
from collections.abc import Sequence
from itertools import groupby, pairwise
from typing import Final, NamedTuple

from quorumlog.common.append_times import CLOCK_SKEW_MS, UNKNOWN_MS

RUNS_MAX: Final = 256
"""Every reader of a file downloads them, with its metadata."""


class AppendRun(NamedTuple):
    """The records of a file from the end of the previous run up to the offset `end`."""

    end: int
    appended_ms: int
    """When the last of them was appended; UNKNOWN_MS if their timestamps tell."""


class _Batch(NamedTuple):
    end: int
    appended_ms: int
    has_send_times: bool


class AppendRunsBuilder:
    """Takes the batches of one file, in order."""

    def __init__(self) -> None:
        self._batches: list[_Batch] = []

    def add(self, end: int, appended_ms: int, timestamps_ms: Sequence[int]) -> None:
        """Note a batch with at least one record, which ends before the offset `end`."""
        skew_ms = max(appended_ms - min(timestamps_ms), max(timestamps_ms) - appended_ms)
        self._batches.append(_Batch(end, appended_ms, has_send_times=skew_ms <= CLOCK_SKEW_MS))

    def build(self) -> tuple[AppendRun, ...]:
        """Return exact runs, or if those are too many, one for each of RUNS_MAX equal periods."""
        if all(batch.has_send_times for batch in self._batches):
            return ()
        runs = self._by_period(1)
        if len(runs) > RUNS_MAX:
            span_ms = self._batches[-1].appended_ms - self._batches[0].appended_ms  # append times never fall
            runs = self._by_period(span_ms // RUNS_MAX + 1)
        return tuple(runs)

    def _by_period(self, period_ms: int) -> list[AppendRun]:
        first_ms = self._batches[0].appended_ms
        runs: list[AppendRun] = []
        for _, of_period in groupby(self._batches, key=lambda batch: (batch.appended_ms - first_ms) // period_ms):
            batches = list(of_period)
            appended_ms = UNKNOWN_MS if all(batch.has_send_times for batch in batches) else batches[-1].appended_ms
            if runs and runs[-1].appended_ms == appended_ms:
                runs.pop()
            runs.append(AppendRun(batches[-1].end, appended_ms))
        return runs


def runs_to_json(runs: Sequence[AppendRun]) -> str:
    return json.dumps(runs, separators=(",", ":"))


def parse_runs(text: bytes) -> tuple[AppendRun, ...]:
    """The reverse of `runs_to_json`. Raises ValueError."""
    try:
        runs = tuple(AppendRun(*pair) for pair in json.loads(text))
    except TypeError, RecursionError:
        raise ValueError("not a list of pairs") from None
    are_numbers = all(type(number) is int and 0 <= number < 2**63 for run in runs for number in run)
    if not are_numbers or any(earlier.end >= later.end for earlier, later in pairwise(runs)):
        raise ValueError("invalid numbers")
    return runs
