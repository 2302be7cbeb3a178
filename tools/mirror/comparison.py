"""Reads what is needed to compare a copy with its source, and puts the differences into the reports."""

from collections.abc import Mapping, Sequence
from typing import Final

from quorumlog.common.mirrors.health import follows_log_start, suspended_retention
from quorumlog.common.mirrors.problems import add_problem
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import MirrorReport
from quorumlog.records import TopicPartition
from quorumlog.tools.backup.remote import for_each
from quorumlog.tools.mirror.differences import Bounds, Difference, GroupOffsets, differences_of, expiry_of
from quorumlog.tools.mirror.reports import is_served_at_source
from quorumlog.tools.mirror.source import Source, SourceTopic, ask_leaders
from quorumlog.tools.mirror.target import Target

STATUS_LINES: Final = 5
PROMOTE_LINES: Final = 1000
"""The most lines of each kind for one topic, because reports are stored in the cluster metadata."""


class Comparison:
    """The comparison of one mirror round."""

    def __init__(self, source: Source, target: Target) -> None:
        self._source = source
        self._target = target
        self._starts: dict[TopicPartition, int] = {}
        self._source_starts: dict[TopicPartition, int] = {}

    async def read_starts(self, there: Mapping[str, SourceTopic]) -> None:
        """Read the log start offsets, the copy's first: otherwise a trim of both in between makes it seem ahead."""
        reader = self._target.reader
        here = {name: topic for name, topic in (await reader.topics()).items() if name in there}
        self._starts = await ask_leaders(reader.starts, here)
        self._source_starts = await ask_leaders(self._source.starts, there)

    async def fill(
        self, report: MirrorReport, topic: mp.MirroredTopic, groups: Mapping[str, GroupOffsets], *, promoting: bool
    ) -> None:
        """Write a topic's differences from its source into `report`, unless the report has problems.

        Differences that lose no data are included only when `promoting`.
        """
        keys = [TopicPartition(topic.name, number) for number in range(len(report.source_ends))]
        unknown = [key for key in keys if key not in self._starts or key not in self._source_starts]
        if not unknown and not follows_log_start(topic.mirror):
            report.details.source_starts[:] = [self._source_starts[key] for key in keys]
        if unknown and promoting:
            add_problem(
                report, "LOG_START_UNKNOWN", f"the log starts of partition {unknown[0].partition} could not be compared"
            )
        if unknown or report.problems:
            return
        bounds = [
            Bounds(self._source_starts[key], source_end, self._starts[key], end)
            for key, source_end, end in zip(keys, report.source_ends, report.copied_ends, strict=True)
        ]
        found = list(differences_of(topic, bounds, groups, is_served=is_served_at_source(report)))
        if promoting:
            found += await self._expiring(topic, bounds, groups)
        limit = PROMOTE_LINES if promoting else STATUS_LINES
        report.details.losses[:] = _shortened([one.text for one in found if one.loses], limit)
        report.details.differences[:] = _shortened([one.text for one in found if promoting and not one.loses], limit)

    async def _expiring(
        self, topic: mp.MirroredTopic, bounds: Sequence[Bounds], groups: Mapping[str, GroupOffsets]
    ) -> list[Difference]:
        """Find the records that retention would delete after promotion.

        Kafka deletes only whole segments, so the source may still serve them under the same retention settings.
        """
        found = list[Difference]()

        async def check(number: int) -> None:
            if bounds[number].start < bounds[number].end:
                request = mp.MirrorLogRequest(group_id=topic.group_ids[number], preview_retention=True)
                response = await self._target.log(TopicPartition(topic.name, number), request)
                found.extend(expiry_of(number, bounds[number].start, response.kept_from, groups))

        if suspended_retention(topic.mirror):
            await for_each(range(len(bounds)), check)
        return sorted(found)


def _shortened(lines: list[str], limit: int) -> list[str]:
    return [*lines[:limit], f"and {len(lines) - limit} more such differences"] if lines[limit:] else lines
