"""`make deploy-check`: run the check_*.py beside this, which `make test` passes over. Arguments go to pytest."""

import sys
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.tools import DEPLOY, provide, run
from tests.deploy.verdict import Outcome, judge, listed_skips


class Listener:
    def __init__(self) -> None:
        self.outcomes: list[Outcome] = []

    def pytest_runtest_logreport(self, report: Any) -> None:
        if report.when == "call" or not report.passed:
            for _, (how, *patterns) in report.user_properties:
                words = report.longrepr[2].removeprefix("Skipped: ") if report.skipped else how
                self.outcomes.append(Outcome(patterns, report.outcome, words))


def main() -> int:
    provide()
    listener = Listener()
    # Pods wait much, so three at a time; a slow link to the packages of the image is no failure.
    options = "-q -rN -n 3 --dist loadfile --no-loadscope-reorder --timeout 1200 -o faulthandler_timeout=0"
    checks = sorted(map(str, Path(__file__).parent.glob("check_*.py")))
    failed = pytest.main([*options.split(), *checks, *sys.argv[1:]], [listener]) != pytest.ExitCode.OK

    files = run("git", "ls-files", "--cached", "--others", "--exclude-standard", cwd=DEPLOY).splitlines()
    may_skip = listed_skips(Path(__file__).with_name("README.md").read_text())
    for file in sorted(files):
        verdict = judge(file, listener.outcomes, may_skip)
        print(f"{verdict.word:8} {file:{max(map(len, files))}}  {verdict.reason}")
        failed |= not verdict.accepted
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
