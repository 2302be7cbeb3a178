"""Notices when the source may have removed tombstones before they were copied."""

from collections.abc import Mapping, Sequence
from copy import copy
from itertools import zip_longest
from typing import Final

from quorumlog.common.mirrors.configs import SOFT_DEFAULTS
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import MirrorReport, UpdateMirror

DELAY_MS_MIN: Final = 30_000
"""A shorter delay may be only a slow round, during which records were copied."""


class TombstoneWatch:
    """Measures how far one topic is behind in time, whether the mirror was stopped, blocked or too slow."""

    def __init__(self, since_ms: int) -> None:
        self.complete_ms = self._goal_ms = since_ms
        self._goal: Sequence[int] = ()
        """The source's end offsets at `_goal_ms`. Once they are copied, that time becomes `complete_ms`."""

    def may_have_missed(
        self, before: MirrorReport, report: MirrorReport, retention_ms: int, removed: Mapping[int, int], now_ms: int
    ) -> bool:
        """Whether tombstones after the copied ends of the previous report, `before`, may be gone.

        Args:
            before: the stored report.
            report: the next one.
            retention_ms: the source's `delete.retention.ms`.
            removed: by partition, the offset below which the source has removed tombstones, where it tells that.
            now_ms: the target's time.
        """
        is_late = now_ms - self.complete_ms > max(retention_ms, DELAY_MS_MIN)
        for number in partitions_behind(before, report.source_ends):
            is_reported = number < len(before.source_ends)
            copied_end = before.copied_ends[number] if is_reported else 0
            if number not in removed:
                may_be_gone = is_late
            elif is_reported and removed[number] > before.source_ends[number]:
                may_be_gone = True  # written and removed between two reports
            else:
                may_be_gone = is_late and removed[number] > copied_end  # a first copy passes old removals, harmlessly
            if may_be_gone:
                return True
        return False

    def advance(self, report: MirrorReport, now_ms: int) -> None:
        """Call with each report whose source ends were all just read."""
        if not partitions_behind(report, self._goal):
            self.complete_ms = self._goal_ms if partitions_behind(report, report.source_ends) else now_ms
            self._goal = list(report.source_ends)
            self._goal_ms = now_ms


def is_compacted(configs: Mapping[str, str]) -> bool:
    """Whether a topic with these configs removes tombstones."""
    return "compact" in configs.get("cleanup.policy", "")


def tombstone_retention_ms(configs: Mapping[str, str]) -> int:
    """For how long at least such a topic keeps them."""
    return int({**SOFT_DEFAULTS, **configs}["delete.retention.ms"])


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


def partitions_behind(report: MirrorReport, ends: Sequence[int]) -> list[int]:
    """The partitions whose copies end before these offsets."""
    pairs = zip_longest(report.copied_ends, ends, fillvalue=0)
    return [number for number, (copied, end) in enumerate(pairs) if copied < end]
