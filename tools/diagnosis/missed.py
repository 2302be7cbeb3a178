"""Findings about records that were deleted before a group or queue had read them."""

import shlex
from collections.abc import Iterator

from quorumlog.common.text import first_few
from quorumlog.tools.diagnosis.causes import Diagnosis, diagnosis
from quorumlog.tools.diagnosis.examine import Examination
from quorumlog.tools.diagnosis.queues import stats_by_queue


def missed_findings(found: Examination) -> Iterator[Diagnosis]:
    """A warning for a day after the last loss, and then a note."""
    for name, group in sorted(found.coordinated.groups.items()):
        if records := sum(one.records for one in group.missed):
            topics = sorted({one.partition.topic for one in group.missed if one.records})
            is_recent = any(one.is_recent for one in group.missed)
            yield _finding(f"group {name}", records, topics, is_recent=is_recent)
    for name, partitions in sorted(stats_by_queue(found.answers.values()).items()):
        if stats := [one for one in partitions if one.topic]:
            subject = f"group {stats[0].group}" if stats[0].group else f"queue {name}"
            records = sum(one.totals["missed"] for one in stats)
            is_recent = any(one.has_missed_recently for one in stats)
            yield _finding(subject, records, [stats[0].topic], is_recent=is_recent)


def _finding(subject: str, records: int, topics: list[str], *, is_recent: bool) -> Diagnosis:
    return diagnosis(
        "WARNING" if is_recent else "INFO",
        "RECORDS_MISSED",
        subject,
        f"has missed {records} records of {first_few(topics)}, which were deleted before it had read them",
        "keep its consumers running and committing, under a fixed name. If a retention is set, raise or reset it: "
        f"quorumlog topic describe {shlex.quote(topics[0])}",
    )
