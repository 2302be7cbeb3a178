"""From the outcomes of checks to one line for each file of deploy/."""

import re
from collections.abc import Sequence
from fnmatch import fnmatch
from typing import NamedTuple


class Outcome(NamedTuple):
    patterns: Sequence[str]
    """The files that a check is of."""
    result: str
    """passed, skipped or failed."""
    words: str
    """What it does, or why it was skipped."""


class Verdict(NamedTuple):
    word: str
    reason: str
    accepted: bool


def listed_skips(readme: str) -> list[str]:
    """The files in the first column of the table under "Skipped"."""
    section = readme.partition("\n### Skipped\n")[2].partition("\n#")[0]
    return re.findall(r"^\| `(.+?)` \|", section, re.MULTILINE)


def judge(file: str, outcomes: Sequence[Outcome], may_skip: Sequence[str]) -> Verdict:
    """The worst outcome of a file counts."""
    own = [one for one in outcomes if any(fnmatch(file, pattern) for pattern in one.patterns)]
    failed, skipped, passed = (
        "; ".join(sorted({one.words for one in own if one.result == result}))
        for result in ("failed", "skipped", "passed")
    )
    if failed or not own:
        return Verdict("FAILED", failed or "no check has run for it: add one to tests/deploy", False)
    if skipped and file not in may_skip:
        return Verdict("SKIPPED", f"{skipped} (tests/deploy/README.md does not list this skip)", False)
    if skipped:
        return Verdict("SKIPPED", f"{skipped} (only: {passed})" if passed else skipped, True)
    return Verdict("CHECKED", passed, True)
