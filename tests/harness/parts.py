"""Sorts the tests into parts by what they use. `--part` runs one of them.

| Part | Marker | Its tests |
|---|---|---|
| `units` | none | Stay in their own process. |
| `processes` | `processes` | Start nodes, commands or servers. Without the marker, such a start fails the test. |
| `alone` | also `needs_free_core` | Measure how fast a real node answers, so nothing runs beside them. |
| `simulated` | `simulated` | Never wait for real time, so they run on the CPU time that the others leave idle. |
"""

import functools
import os
import re
import signal
import subprocess

import pytest

from tests.harness.forking import ForkedProcess

MARKERS = {"alone": "needs_free_core", "processes": "processes", "simulated": "simulated"}
"""A test is in the first part whose marker it has."""
UNITS = "units"


def part_of(item: pytest.Item) -> str:
    return next((part for part, marker in MARKERS.items() if item.get_closest_marker(marker)), UNITS)


def may_hold(source: str, part: str) -> bool:
    """Whether a test file can have a test of this part. Importing it to find out would take far longer."""
    if part != UNITS:
        return f"mark.{MARKERS[part]}" in source
    marks_of_all = re.search(r"^pytestmark = (\[\n.*?^\]|.*?$)", source, re.MULTILINE | re.DOTALL)
    return not marks_of_all or not any(f"mark.{marker}" in marks_of_all[0] for marker in MARKERS.values())


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=[UNITS, *MARKERS], help="run only this part; see tests/harness/parts.py")


def pytest_ignore_collect(collection_path, config):
    part = config.getoption("part")
    if part and collection_path.match("test_*.py") and not may_hold(collection_path.read_text(), part):
        return True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not (wanted := config.getoption("part")):
        return
    source_of = functools.cache(lambda path: path.read_text())
    kept = [item for item in items if part_of(item) == wanted]
    others = [item for item in items if part_of(item) != wanted]
    for item in others:
        if not may_hold(source_of(item.path), part_of(item)):
            raise pytest.UsageError(f"no part would run {item.nodeid}: write its `pytest.mark` in its own file")
    config.hook.pytest_deselected(items=others)
    items[:] = kept


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item):
    with pytest.MonkeyPatch.context() as patch:
        if not item.get_closest_marker("processes"):
            for starter in subprocess.Popen, ForkedProcess:
                patch.setattr(starter, "__init__", _refusing(starter.__init__))
        return (yield)


def _refusing(start):
    def refuse(process, args, *more, **named):
        # Git only lists the repository's files, and Python itself asks `uname` for the processor.
        # Matplotlib lists the fonts at its first import on a machine.
        if args[0] not in ("git", "uname", "fc-list"):
            pytest.fail(f"this test starts {args}: mark it, or its file, with `pytest.mark.processes`")
        start(process, args, *more, **named)

    return refuse


def _runs_in_background(config: pytest.Config) -> bool:
    return config.getoption("part") == "simulated"


@pytest.hookimpl(trylast=True)
def pytest_collection_finish(session: pytest.Session) -> None:
    # No sooner: starting an xdist worker has time limits.
    if _runs_in_background(session.config) and hasattr(os, "SCHED_IDLE"):
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_set_timer(item, settings):
    """A simulated test may wait minutes for a core, so its limit counts CPU time."""
    if part_of(item) != "simulated":
        return None
    signal.signal(signal.SIGPROF, lambda *_: pytest.fail(f"no end after {settings.timeout:g} s of CPU time"))
    signal.setitimer(signal.ITIMER_PROF, settings.timeout)
    item.cancel_timeout = lambda: signal.setitimer(signal.ITIMER_PROF, 0)
    return True
