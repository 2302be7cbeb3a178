"""What the stored state of a mirrored topic means. `mirror status`, `doctor` and the metrics all go by this."""

from typing import Final, NamedTuple

from quorumlog.common.mirrors.problems import problem, problems_of
from quorumlog.proto.internal_pb2 import MirrorProblem, MirrorReport, TopicMirror

STALE_SECONDS: Final = 10.0
"""`mirror run` reports every three seconds. An older report may mean a dead mirror, or only a slow round."""
SILENT_SECONDS: Final = 60.0
LAGGING_SECONDS: Final = 60.0
STATES: Final = ("following", "unknown", "lagging", "stalled", "promoted", "diverged")
NO_STANDBY: Final = "promoted topics are not a standby: new records at the source are not copied, and may go unnoticed"
UNFINISHED: Final = (
    "its promotion is unfinished, so partitions may take writes instead of being copied "
    "(if quorumlog mirror promote was interrupted, run it again)"
)
MAY_LACK_TOMBSTONES: Final = (
    "the mirror fell behind by more than delete.retention.ms, so deleted keys may remain here "
    "(delete the topic here to copy it again)"
)
RETENTION: Final = frozenset({"retention.ms", "retention.bytes"})


class Health(NamedTuple):
    """`contact_seconds` is None before the first contact with the source."""

    state: str
    problems: list[MirrorProblem]
    contact_seconds: float | None
    lag_seconds: float = 0.0
    warning: str = ""

    @property
    def lag_is_current(self) -> bool:
        """Whether the reported lag is recent. If not, the source may have grown since."""
        return self.state in ("following", "lagging") and (self.contact_seconds or 0) <= STALE_SECONDS


def lag_of(report: MirrorReport) -> int | None:
    """Offsets that are still to be copied; None before the first report."""
    return sum(report.source_ends) - sum(report.copied_ends) if report.source_ends else None


def health_of(mirror: TopicMirror, now_ms: int) -> Health:
    contact = max(0, now_ms - mirror.contact_ms) / 1000 if mirror.contact_ms else None
    if mirror.promoted and mirror.diverged:
        return Health("diverged", [problem("DIVERGED", mirror.diverged)], contact)
    if mirror.promoted:
        return Health("promoted", [], contact)
    behind = max(0, now_ms - (mirror.report.details.behind_since_ms or now_ms)) / 1000
    problems = problems_of(mirror.report)
    if mirror.promoting:
        problems.insert(0, problem("PROMOTION_UNFINISHED", UNFINISHED))
    if not problems and (contact is None or contact > SILENT_SECONDS):
        problems = [problem("NO_REPORT", "no recent report (check that quorumlog mirror run is running)")]
    if problems:
        return Health("stalled", problems, contact, max(behind, contact or 0))
    if behind > LAGGING_SECONDS:
        message = f"the copy is {lag_of(mirror.report)} offsets and up to {behind:.0f} s behind"
        return Health("lagging", [problem("LAGGING", message)], contact, behind)
    if contact is not None and contact > STALE_SECONDS:
        warning = f"no report for {contact:.0f} s (check that quorumlog mirror run is running and reaches the source)"
        return Health("unknown", [], contact, max(behind, contact), warning)
    return Health("following", [], contact, behind)


def follows_log_start(mirror: TopicMirror) -> bool:
    """Whether the mirror copies the source's log start. Retention set by `topic alter` turns this off. Retention from
    `run --config` does not, because release 0.3 advised -1 there.
    """
    return RETENTION.isdisjoint(mirror.own_configs)


def suspended_retention(mirror: TopicMirror) -> frozenset[str]:
    """The limits that came from the source, and so wait for the promotion. A report stored by 0.3 names none."""
    if mirror.promoted or not mirror.report.HasField("details"):
        return frozenset()
    return RETENTION.difference(mirror.own_configs, mirror.report.details.overrides)


def way_back(name: str) -> str:
    """What to do about the promoted topics of a mirror."""
    return (
        "if clients use the source, make this a standby again: save what was written only here, delete each promoted "
        "topic here (quorumlog topic delete TOPIC) and any restored queues and dead-letter queues, and start "
        f"quorumlog mirror run {name} again; if they have moved here, stop the source's producers, and run "
        f"quorumlog mirror forget {name}"
    )
