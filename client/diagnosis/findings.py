"""The one list of findings that `doctor`, `top` and the console's overview show."""

from quorumlog.diagnosis.addresses import address_findings
from quorumlog.diagnosis.backlogs import backlog_findings
from quorumlog.diagnosis.backups import backup_findings
from quorumlog.diagnosis.causes import Diagnosis
from quorumlog.diagnosis.dead_letters import dead_letter_findings
from quorumlog.diagnosis.examine import judge, worst_first
from quorumlog.diagnosis.oidc import oidc_findings
from quorumlog.diagnosis.refusals import refusal_findings
from quorumlog.diagnosis.sample import Sample
from quorumlog.diagnosis.trust import trust_findings


def diagnoses_of(earlier: Sample, later: Sample) -> list[Diagnosis]:
    """Return all findings at the time of `later`, the worst first. `earlier` may be the same sample."""
    return worst_first(
        [
            *judge(later.examination),
            *address_findings(later.examination.answers.values()),
            *oidc_findings(later.examination.answers.values()),
            *trust_findings(later.examination.answers.values()),
            *backlog_findings(earlier, later),
            *backup_findings(later.examination),
            *dead_letter_findings(later.examination),
            *refusal_findings(later),  # last, because the overview shows only the first findings
        ]
    )
