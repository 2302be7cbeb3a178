"""The problems in a mirror's report, each with a code."""

from collections.abc import Sequence
from typing import Final

from quorumlog.proto.internal_pb2 import MirrorProblem, MirrorReport

LEFT_BEHIND: Final = "LEFT_BEHIND"
"""The source has grown in a partition that is already promoted."""
LEFT_BEHIND_MESSAGE: Final = (
    "a partition is promoted, so the source's later records cannot be copied "
    "(save what was written only here, then delete the topic here to copy it again)"
)
"""Do not reword it: reports stored below feature level 11 have this sentence, and no code."""


def problem(code: str, message: str) -> MirrorProblem:
    return MirrorProblem(code=code, message=message)


def problems_of(report: MirrorReport) -> list[MirrorProblem]:
    """The report's problems. Those that were stored below feature level 11 get their code here.

    Such a report may have newer `problems` than `coded_problems`, so the two cannot be paired by position.
    """
    codes = {LEFT_BEHIND_MESSAGE: LEFT_BEHIND} | {one.message: one.code for one in report.coded_problems if one.code}
    return [problem(codes.get(message, "UNKNOWN"), message) for message in report.problems]


def set_problems(report: MirrorReport, problems: Sequence[MirrorProblem]) -> None:
    report.problems[:] = [one.message for one in problems]
    report.ClearField("coded_problems")
    report.coded_problems.extend(problems)


def add_problem(report: MirrorReport, code: str, message: str) -> None:
    set_problems(report, [*problems_of(report), problem(code, message)])
