"""How an archiver tells the cluster whether it works: through the commits of its consumer group.

It writes a file only now and then, so its lag says little. Instead, every `REPORT_SECONDS` it commits the offset at
which each partition's archived files end, even if that is unchanged, with a `Report` as the metadata. Nodes warn of a
reported failure, of an archiver that reports falling behind, and when the commits stop. So does `archive status`.
"""

import shlex
from collections.abc import Iterable
from typing import Final, NamedTuple, Self
from urllib.parse import quote, unquote

from quorumlog.common.findings import finding
from quorumlog.proto import client_pb2 as pb

GROUP_PREFIX: Final = "quorumlog-archive-"
"""How the name of an archiver's consumer group begins. The archive's identity follows."""
REPORT_SECONDS: Final = 20.0

ARCHIVE_ID: Final = "archive.id"
"""The topic config that names the archive from which the nodes serve the topic's older records."""
REMOTE_STORAGE: Final = "remote.storage.enable"
"""Kafka's name for that. It is true whenever ARCHIVE_ID is set, but 0.7 accepted it alone."""

# The states that an archiver reports of a partition.
RUNNING: Final = "running"
BEHIND: Final = "behind"
"""It runs, but records arrive faster than it stores them."""
FAILING: Final = "failing"
"""It cannot archive or trim the partition."""
FINISHED: Final = "finished"
"""It has ended by itself, as a daily job does."""

_TRIMS: Final = "local"
_OFFSET_DIGITS_MAX: Final = 20
_PLACE_CHARACTERS_MAX: Final = 512
"""A commit's metadata has a limit, which a long path must not break."""
_RUNNING_SILENCE_SECONDS_MAX: Final = 120.0
"""Several times REPORT_SECONDS, so that a slow round or a restart of the archiver causes no warning."""
_FINISHED_SILENCE_SECONDS_MAX: Final = 26 * 3600.0
"""A day until a daily job runs again, and two hours to spare."""


def is_archive_group(group: str) -> bool:
    """Whether an archiver commits to the consumer group of this name."""
    return group.startswith(GROUP_PREFIX)


class Report(NamedTuple):
    """What an archiver says of one partition."""

    state: str
    """RUNNING, BEHIND, FAILING or FINISHED."""
    path: str
    """The path of the partition's newest file in the store; empty if there is none."""
    archive_id: str = ""
    """The id that the archive has in its store. Empty in the reports of 0.7."""
    first_offset: int | None = None
    """The archive has no record before this offset. None if that is not known."""
    trims: bool = False
    """Whether it runs with `--local`, which takes the place of the topic's retention."""
    place: str = ""
    """The archive's folder or URL, for the commands that are shown to an operator. Empty before 0.9."""

    @classmethod
    def from_metadata(cls, metadata: str) -> Self:
        """Read a commit's metadata. Any text is accepted, since every client can commit."""
        state, path, archive_id, first, mode, place, *_ = *metadata.split(" "), "", "", "", "", ""
        is_offset = first.isascii() and first.isdecimal() and len(first) < _OFFSET_DIGITS_MAX
        return cls(state, path, archive_id, int(first) if is_offset else None, mode == _TRIMS, unquote(place))

    def to_metadata(self) -> str:
        first = "" if self.first_offset is None else self.first_offset
        mode = _TRIMS if self.trims else ""
        place = quote(self.place, safe="/:", errors="replace")
        place = place if len(place) <= _PLACE_CHARACTERS_MAX else ""
        return f"{self.state} {self.path} {self.archive_id} {first} {mode} {place}".rstrip()

    def is_stalled(self, age_seconds: float) -> bool:
        """Whether archiving has stopped or fails, given that this is its latest report and is `age_seconds` old."""
        if self.state == FINISHED:
            return age_seconds > _FINISHED_SILENCE_SECONDS_MAX
        return self.state == FAILING or age_seconds > _RUNNING_SILENCE_SECONDS_MAX


def reported_offsets(metadata: str, committed_offset: int) -> range:
    """The offsets that an archiver's commit reports as stored."""
    report = Report.from_metadata(metadata)
    return range(report.first_offset or 0, committed_offset) if report.path else range(0)


def only_archived(reported: Iterable[range], log_start_offset: int, position: int = 0) -> range:
    """The offsets from `position` up to the log's start that archives have. Several archives count as one."""
    stored = [one for one in reported if one]
    if not stored:
        return range(0)
    first = min(one.start for one in stored)
    end = max(one.stop for one in stored)
    return range(max(first, position), min(end, log_start_offset))


def stalled_finding(group: str, topics: str) -> pb.Finding:
    """The warning of reports that are stalled. `topics` lists their topics, for people."""
    return finding(
        pb.WARNING,
        "ARCHIVE_STALLED",
        f"group {group}",
        f"its archiver has stopped, or cannot archive or trim {topics}: "
        "with --local the disks fill up, and without it retention deletes what is not archived",
        "start `quorumlog archive run` again, or read its log; if the archive is no longer wanted, set "
        f"the topics' retention.ms again, then: quorumlog group delete {shlex.quote(group)}",
    )


def behind_finding(group: str, topics: str) -> pb.Finding:
    """The warning of reports that say BEHIND, and are not stalled. `topics` lists their topics, for people."""
    return finding(
        pb.WARNING,
        "ARCHIVE_BEHIND",
        f"group {group}",
        f"records of {topics} arrive faster than its archiver stores "
        "them: with --local the disks fill up, and without it retention may delete what is not archived",
        "none if a burst of records is over; otherwise raise a small --file-size, run one archiver for "
        "each topic, or check the store's speed. `quorumlog archive status` shows the lag",
    )


def stop_serving_command(topic: str) -> str:
    """The command after which a topic's consumers get only what the cluster has."""
    return f"quorumlog topic alter {topic} --config {REMOTE_STORAGE}=false --config remote.log.delete.on.disable=true"
