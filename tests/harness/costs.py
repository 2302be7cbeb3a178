"""`--costs N` lists the test files that take the most CPU time, including that of the processes that they start.

CI keeps its cores busy, so this is what a file adds to its length.
"""

from collections import Counter
from contextlib import suppress

import pytest

PROPERTY = "cpu_seconds"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", type=int, default=0, metavar="N", help="list the N files that take the most CPU time")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("costs"):
        config.pluginmanager.register(Costs())


def cpu_seconds() -> float:
    """Of this process and its descendants so far. One that has ended counts among the children of its parent."""
    import psutil  # the plain client's tests run without it

    total = 0.0
    for process in psutil.Process(), *psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


class Costs:
    """A worker measures each file, and sends the figure with the report of the file's last test."""

    def __init__(self) -> None:
        self._at_file_start = 0.0
        self._seconds_by_file: Counter[str] = Counter()

    def pytest_collection_finish(self) -> None:
        self._at_file_start = cpu_seconds()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_teardown(self, item: pytest.Item, nextitem: pytest.Item | None):
        try:
            return (yield)
        finally:
            if nextitem is None or nextitem.path != item.path:
                now = cpu_seconds()
                item.user_properties.append((PROPERTY, now - self._at_file_start))
                self._at_file_start = now

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds_by_file[report.nodeid.partition("::")[0]] += dict(report.user_properties).get(PROPERTY, 0.0)

    def pytest_terminal_summary(self, terminalreporter, config: pytest.Config) -> None:
        terminalreporter.section(f"costliest files, of {self._seconds_by_file.total():.0f} s of CPU time")
        for file, seconds in self._seconds_by_file.most_common(config.getoption("costs")):
            terminalreporter.line(f"{seconds:6.1f} s  {file}")
