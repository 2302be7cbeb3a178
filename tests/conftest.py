"""What holds for all tests."""

import fcntl
import gc
import os
import re
import signal
import sys
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.entropy import deterministic_PRNG

# Helpers are imported as tests.*. Last, so that the top-level folders hide no installed package.
sys.path.append(str(Path(__file__).parents[1]))
pytest_plugins = [
    f"tests.harness.{name}" for name in ("costs", "fixtures", "packages", "parts", "relayed_logs", "socket_leaks")
]
pytest.register_assert_rewrite("tests.simulation.helpers")

# How long an example takes says how busy the machine is, not whether the code is right.
settings.register_profile("quorumlog", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("quorumlog")

os.environ["POLARS_ICEBERG_PLANNER"] = "pyiceberg"  # otherwise Polars warns that an optional plugin is missing


@pytest.fixture(scope="module", autouse=True)
def _collect_garbage():
    """An unclosed socket warns when it is collected: that must fail the file that leaked it, not a later one."""
    yield
    gc.collect()


@pytest.fixture(autouse=True)
def _no_unseeded_exception(caplog):
    """A server in the test's own process survives a bug, and only logs it."""
    yield
    for record in caplog.get_records("call"):
        if record.name == "quorumlog.node.containment":
            assert "SeededBug" in record.getMessage()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="write what the scripts of tests/raft print into their files"
    )
    parser.addoption("--quick", action="store_true", help="run only the first cases of each sweep, and fewer examples")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("quick"):
        settings.register_profile("quick", settings.get_profile("quorumlog"), max_examples=40)
        settings.load_profile("quick")


def pytest_ignore_collect(collection_path, config):
    """Spare `make test` the import of files from which it would select nothing."""
    if config.getoption("markexpr") == "main_path or not slow" and collection_path.match("test_*.py"):
        text = collection_path.read_text()
        if re.search(r"^pytestmark = [\[\s]*pytest.mark.slow", text, re.MULTILINE) and "main_path" not in text:
            return True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Workers take turns at a file, so that one rewrites its assertions and the others find the bytecode."""
    if not isinstance(collector, pytest.Module) or sys.dont_write_bytecode:
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("quick"):
        return
    cases: Counter[str] = Counter()
    kept: list[pytest.Item] = []
    left_out: list[pytest.Item] = []
    for item in items:
        test = item.nodeid.partition("[")[0]
        cases[test] += 1
        sweep = item.get_closest_marker("sweep")
        (left_out if sweep is not None and cases[test] > sweep.kwargs["quick"] else kept).append(item)
    config.hook.pytest_deselected(items=left_out)
    items[:] = kept


def pytest_sessionstart() -> None:
    # Simulated clusters make objects by the million: to look for garbage every 700 of them slows the run.
    gc.set_threshold(50_000, 20, 20)
    # A script that starts the tests with `&` has them ignore Ctrl-C, and so would every program that they start.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # So it is with `nohup` and a hang-up. The tests still outlive one, but a handler is not handed on to programs.
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda _number, _frame: None)
    # On first use Hypothesis asks gc who refers to its generator, and gc does not search frozen objects.
    with deterministic_PRNG():
        pass


def pytest_collection_finish() -> None:
    # The tests and their modules stay to the end: each full collection would walk over all of them again.
    gc.collect()
    gc.freeze()


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Add a line for each failure to the file that `.ci/run` prints last."""
    if report.failed and (path := os.environ.get("FAILURES_FILE")) and "PYTEST_XDIST_WORKER" not in os.environ:
        lines = [line for line in report.longreprtext.splitlines() if re.match(r"E  |tests/\S+\.py:\d+", line)]
        with open(path, "a") as failures:
            print("failed:", report.nodeid, *[f"| {line[:200]}" for line in lines[:6]], file=failures)


@pytest.fixture
def default_sigterm():
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, before)
