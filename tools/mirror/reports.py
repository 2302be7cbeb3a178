"""What a mirror's reports mean to an operator."""

from typing import Final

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


def warnings_of(report: MirrorReport) -> list[str]:
    """How the copy differs from its source. Unlike problems, these do not prevent promotion."""
    warnings = []
    if report.missed:
        warnings.append(f"the source deleted {report.missed} offsets before they were copied")
    if report.may_lack_tombstones:
        warnings.append(
            "the mirror fell behind by more than delete.retention.ms, so deleted keys may remain here "
            "(delete the topic here to copy it again)"
        )
    if report.configs_not_copied:
        warnings.append(f"configs not copied: {', '.join(report.configs_not_copied)}")
    return warnings


def differences_in(report: MirrorReport) -> list[str]:
    """What `promote` names, the dangerous ones first."""
    ends = [
        f"partition {number} ends at offset {here} here and {there} at the source"
        for number, (there, here) in enumerate(zip(report.source_ends, report.copied_ends, strict=False))
        if there != here
    ]
    return [*report.problems, *report.topics_not_copied, *ends, *report.details.losses, *report.details.differences]
