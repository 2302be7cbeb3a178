"""What a mirror's reports mean to an operator."""

from typing import Final

from quorumlog.common.findings.archives import ARCHIVE_ID, REMOTE_STORAGE
from quorumlog.common.mirrors.health import MAY_LACK_TOMBSTONES
from quorumlog.proto.internal_pb2 import MirrorReport

NOT_COPIED: Final = (
    "queues and their acks",
    "delayed and scheduled messages",
    "AMQP bindings",
    "MQTT sessions",
    "users",
    "ACLs",
    "quotas",
)


def is_served_at_source(report: MirrorReport) -> bool:
    """Whether the source's nodes serve the topic's archive. Those of the copy do so from its promotion on."""
    return ARCHIVE_ID in report.configs_not_copied


def warnings_of(report: MirrorReport) -> list[str]:
    """How the copy differs from its source. Unlike problems, these do not prevent promotion."""
    warnings = []
    if report.missed:
        warnings.append(f"the source deleted {report.missed} offsets before they were copied")
    if report.may_lack_tombstones:
        warnings.append(MAY_LACK_TOMBSTONES)
    set_by_promotion = (ARCHIVE_ID, REMOTE_STORAGE) if report.details.archive_id else ()
    if left_out := [name for name in report.configs_not_copied if name not in set_by_promotion]:
        warnings.append(f"configs not copied: {', '.join(left_out)}")
    return warnings


def differences_in(report: MirrorReport) -> list[str]:
    """What `promote` names, the dangerous ones first."""
    ends = [
        f"partition {number} ends at offset {here} here and {there} at the source"
        for number, (there, here) in enumerate(zip(report.source_ends, report.copied_ends, strict=False))
        if there != here
    ]
    dangerous = [*report.problems, *report.topics_not_copied, *ends, *report.details.losses]
    return [*dangerous, *report.details.differences]
