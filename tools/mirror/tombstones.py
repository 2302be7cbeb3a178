"""Notices when the source may have removed tombstones before they were copied."""

from collections.abc import Sequence
from copy import copy
from itertools import zip_longest
from typing import Final

from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import MirrorReport, UpdateMirror
from quorumlog.proto.mirrors.configs import SOFT_DEFAULTS

DELAY_MS_MIN: Final = 30_000
"""A shorter delay may be only a slow round, during which records were copied."""


class TombstoneWatch:
    """Measures how far one topic is behind in time, whether the mirror was stopped, blocked or too slow."""

    def __init__(self, since_ms: int) -> None:
        self.complete_ms = self._goal_ms = since_ms
        self._goal: Sequence[int] = ()
        """The source's end offsets at `_goal_ms`. Once they are copied, that time becomes `complete_ms`."""

    def may_have_missed(self, topic: mp.MirroredTopic, report: MirrorReport, now_ms: int, *, fresh: bool) -> bool:
        """`topic` has the previous report. `fresh`: all source ends of the new one were just read."""
        allowed_ms = max(int({**SOFT_DEFAULTS, **topic.configs}["delete.retention.ms"]), DELAY_MS_MIN)
        late = now_ms - self.complete_ms > allowed_ms and _behind(topic.mirror.report, report.source_ends)
        if fresh and not _behind(report, self._goal):
            self.complete_ms = self._goal_ms if _behind(report, report.source_ends) else now_ms
            self._goal, self._goal_ms = list(report.source_ends), now_ms
        return late and "compact" in topic.configs.get("cleanup.policy", "")


def contact_update(topic: mp.MirroredTopic, draft: MirrorReport) -> UpdateMirror.Topic:
    """Record a contact with the source before the round's report, `draft`, is finished.

    A restarted mirror measures an outage from the last contact, so the delay found so far is stored with it.
    """
    report = copy(topic.mirror.report)
    report.may_lack_tombstones |= draft.may_lack_tombstones
    report.source_ends[:] = draft.source_ends[: len(report.source_ends)]
    if report.HasField("details"):
        report.details.behind_since_ms = draft.details.behind_since_ms
    changed = report if report != topic.mirror.report else None
    return UpdateMirror.Topic(topic_id=topic.topic_id, report=changed, contact=True)


def _behind(report: MirrorReport, ends: Sequence[int]) -> bool:
    return any(copied < end for copied, end in zip_longest(report.copied_ends, ends, fillvalue=0))
