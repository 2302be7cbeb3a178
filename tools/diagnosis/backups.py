"""The last verified backup, as the nodes remember it."""

from collections.abc import Iterator

from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.causes import Diagnosis, diagnosis
from quorumlog.tools.diagnosis.examine import Examination


def _status(found: Examination) -> pb.BackupStatus:
    """A node that lags may know only an earlier backup."""
    told = (answer.backup for answer in found.answers.values() if answer.HasField("backup"))
    return max(told, key=lambda status: status.last.created_at_ms, default=pb.BackupStatus())


def last_backup_json(found: Examination) -> dict[str, object] | None:
    """Return the last backup with stable keys, or None if none is known."""
    if not (status := _status(found)).HasField("last"):
        return None
    return {
        "location": status.last.location,
        "number": status.last.number,
        "age_seconds": status.age_ms / 1000,
        "overdue": status.overdue,
    }


def describe_last_backup(found: Examination) -> str:
    """Return a sentence, or nothing if no backup is known."""
    if not (status := _status(found)).HasField("last"):
        return ""
    minutes, last = status.age_ms // 60_000, status.last
    age = f"{minutes} min" if minutes < 120 else f"{minutes // 60} h"
    return f"the last verified backup is {age} old: number {last.number} in {last.location}"


def backup_findings(found: Examination) -> Iterator[Diagnosis]:
    if (status := _status(found)).overdue:
        fix = "read the backup job's log; if it is meant to run less often, give quorumlog backup create --warn-after"
        yield diagnosis("WARNING", "BACKUP_OVERDUE", "backup", describe_last_backup(found), fix)
    elif status.missing:
        fix = "run quorumlog backup create on a schedule; a job with --no-verify does not count"
        yield diagnosis("INFO", "BACKUP_MISSING", "backup", "the cluster knows of no verified backup", fix)
