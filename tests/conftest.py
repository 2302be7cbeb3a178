"""What holds for all tests."""

import gc
import signal
from collections import Counter

import pytest
from hypothesis import settings

# How long an example takes says how busy the machine is, not whether the code is right.
settings.register_profile("quorumlog", deadline=None)
settings.load_profile("quorumlog")

# Folders and files that `make test-slow` runs. Single tests join them with `@pytest.mark.slow`.
SLOW = (
    "tests/chaos/",
    "tests/outages/",
    "tests/packaging/",
    "tests/integration/test_bad_start.py",
    "tests/integration/test_chaos.py",
    "tests/integration/test_dev.py",
    "tests/integration/test_dev_cluster.py",
    "tests/integration/test_doctor.py",
    "tests/integration/test_full_disk.py",
    "tests/integration/test_graceful_stop.py",
    "tests/integration/test_hostile.py",
    "tests/integration/test_membership.py",
    "tests/integration/test_tls.py",
    "tests/node/net/test_options.py",
    "tests/node/storage/kv/test_block_damage.py",
    "tests/node/storage/startup/test_salvage.py",
    "tests/simulation/test_forgotten_moves.py",
    "tests/simulation/test_quarantine.py",
    "tests/simulation/test_recover",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="write what the scripts of tests/raft print into their files"
    )
    parser.addoption("--quick", action="store_true", help="of each sweep over seeds, run only the first cases")


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if item.nodeid.startswith(SLOW):
            item.add_marker(pytest.mark.slow)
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
    # Simulated clusters make objects by the million: to look for garbage every 700 of them costs a tenth of the run.
    gc.set_threshold(50_000, 20, 20)
    # A script that starts the tests with `&` has them ignore Ctrl-C, and so would every program that they start.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # So it is with `nohup` and a hang-up. The tests still outlive one, but a handler is not handed on to programs.
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda _number, _frame: None)


def pytest_collection_finish() -> None:
    # The tests and their modules stay to the end: each full collection would walk over all of them again.
    gc.collect()
    gc.freeze()
