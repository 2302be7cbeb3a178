"""The one list of findings that `doctor`, `top` and the console's overview show."""

from quorumlog.tools.diagnosis.addresses import address_findings
from quorumlog.tools.diagnosis.backlogs import backlog_findings
from quorumlog.tools.diagnosis.backups import backup_findings
from quorumlog.tools.diagnosis.causes import Diagnosis
from quorumlog.tools.diagnosis.dead_letters import dead_letter_findings
from quorumlog.tools.diagnosis.examine import judge, worst_first
from quorumlog.tools.diagnosis.missed import missed_findings
from quorumlog.tools.diagnosis.oidc import oidc_findings
from quorumlog.tools.diagnosis.refusals import refusal_findings
from quorumlog.tools.diagnosis.sample import Sample
from quorumlog.tools.diagnosis.stalls import Stalls
from quorumlog.tools.diagnosis.trust import trust_findings


def diagnoses_of(earlier: Sample, later: Sample, stalls: Stalls | None = None) -> list[Diagnosis]:
    """Return all findings at the time of `later`, the worst first. `earlier` may be the same sample.

    `stalls` remembers further back than `earlier`.
    """
    return worst_first(
        [
            *judge(later.examination),
            *address_findings(later.examination.answers.values()),
            *oidc_findings(later.examination.answers.values()),
            *trust_findings(later.examination.answers.values()),
            *backlog_findings(earlier, later, stalls or Stalls()),
            *missed_findings(later.examination),
            *backup_findings(later.examination),
            *dead_letter_findings(later.examination),
            *refusal_findings(later),  # last, because the overview shows only the first findings
        ]
    )
