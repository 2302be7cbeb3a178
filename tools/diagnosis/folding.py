"""Shortens a list of findings for people, so that hundreds of one kind do not bury the others."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from quorumlog.common.text import EXAMPLES_MAX, first_few
from quorumlog.tools.diagnosis.causes import Diagnosis
from quorumlog.tools.diagnosis.refusals import CLIENT_REFUSED

ALIKE_MAX: Final = 5
"""Up to this many findings with one severity and code are all shown."""
_CODES_OF_MANY_CAUSES: Final = (CLIENT_REFUSED,)
"""A few findings with such a code say nothing about the rest."""


def folded(diagnoses: Sequence[Diagnosis]) -> list[Diagnosis]:
    """Keep the first few findings of each frequent kind, and put one summary in place of the rest.

    Problems and findings about nodes are all kept.
    """
    alike: dict[tuple[str, str], list[int]] = {}  # positions in `diagnoses`, by severity and code
    for position, one in enumerate(diagnoses):
        if one.severity != "PROBLEM" and not one.node_ids and one.code not in _CODES_OF_MANY_CAUSES:
            alike.setdefault((one.severity, one.code), []).append(position)
    shown = dict(enumerate(diagnoses))
    for positions in alike.values():
        if len(positions) > ALIKE_MAX:
            rest = positions[EXAMPLES_MAX:]
            shown[rest[0]] = _summary([shown.pop(position) for position in rest])
    return [shown[position] for position in sorted(shown)]


def _summary(rest: Sequence[Diagnosis]) -> Diagnosis:
    return replace(
        rest[0],
        subject=f"{len(rest)} more with the code {rest[0].code}",
        message=first_few(list(dict.fromkeys(one.subject for one in rest))),
        fix="list each with its fix: quorumlog doctor --output json",
        related_codes=(),
    )
