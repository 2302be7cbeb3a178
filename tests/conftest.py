"""What holds for all tests."""

import gc
import os
import signal
import sys
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.entropy import deterministic_PRNG

# Helpers are imported as tests.*. Last, so that the top-level folders hide no installed package.
sys.path.append(str(Path(__file__).parents[1]))
pytest_plugins = ["tests.harness.fixtures"]

# How long an example takes says how busy the machine is, not whether the code is right.
settings.register_profile("quorumlog", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("quorumlog")

# Folders and files that `make test-slow` runs. Single tests join them with `@pytest.mark.slow`.
SLOW = (
    "tests/chaos/",
    "tests/client/test_cli_ends.py",
    "tests/docs/test_examples.py",
    "tests/integration/test_bad_requests.py",
    "tests/integration/test_bad_start.py",
    "tests/integration/test_chaos.py",
    "tests/integration/test_cli.py",
    "tests/integration/test_cluster_init.py",
    "tests/integration/test_dev.py",
    "tests/integration/test_dev_cluster.py",
    "tests/integration/test_doctor.py",
    "tests/integration/test_full_disk.py",
    "tests/integration/test_garbage.py",
    "tests/integration/test_graceful_stop.py",
    "tests/integration/test_hostile.py",
    "tests/integration/test_kill.py",
    "tests/integration/test_limits.py",
    "tests/integration/test_membership.py",
    "tests/integration/test_mistakes.py",
    "tests/integration/test_size_limit.py",
    "tests/integration/test_tls.py",
    "tests/integration/test_without_coordination.py",
    "tests/kafka/test_bad_input.py",
    "tests/node/groups/test_random_groups.py",
    "tests/node/net/test_options.py",
    "tests/node/storage/kv/test_block_damage.py",
    "tests/node/storage/log/test_log_damage.py",
    "tests/node/storage/startup/test_open_rocks.py",
    "tests/node/storage/startup/test_salvage.py",
    "tests/outages/",
    "tests/packaging/",
    "tests/raft/test_random_cluster.py",
    "tests/simulation/test_cluster.py",
    "tests/simulation/test_entry_repair.py",
    "tests/simulation/test_failing_disks.py",
    "tests/simulation/test_forgotten_moves.py",
    "tests/simulation/test_lasting_faults.py",
    "tests/simulation/test_many_active_groups.py",
    "tests/simulation/test_moving.py",
    "tests/simulation/test_older_copies.py",
    "tests/simulation/test_quarantine.py",
    "tests/simulation/test_recover",
    "tests/simulation/test_repair.py",
    "tests/simulation/test_slowness.py",
    "tests/simulation/test_snapshots.py",
    "tests/simulation/test_wrong_clocks.py",
)
# Prefixes of the tests in those files that stay in `make test`, because they cover the main path of a feature.
MAIN_PATHS = (
    "tests/docs/test_examples.py::test_the_examples_of_a_page_work[README.md]",
    "tests/integration/test_cli.py::test_lines_become_records",
    "tests/integration/test_cli.py::test_the_life_of_a_topic",
    "tests/integration/test_cluster_init.py::test_waiting_node_serves_nobody_and_says_what_to_do",
    "tests/integration/test_kill.py::test_leader_killed_in_the_middle_of_a_stream",
    "tests/node/storage/startup/test_open_rocks.py::test_a_killed_node_comes_back_whole",
    "tests/raft/test_random_cluster.py::test_a_cluster_keeps_its_promises_and_recovers[range(0, 20)]",
    "tests/simulation/test_cluster.py::test_every_acknowledged_record_is_there_once_and_in_order_on_every_replica",
    "tests/simulation/test_entry_repair.py::test_a_follower_has_its_damaged_entries_back",
    "tests/simulation/test_moving.py::test_a_replica_moves_to_a_node_that_had_none",
    "tests/simulation/test_repair.py::test_a_node_that_lost_its_database_is_whole_again_without_a_hand",
    "tests/simulation/test_snapshots.py::test_it_comes_in_pieces_none_of_them_twice",
)


@pytest.fixture(scope="module", autouse=True)
def _collect_garbage():
    """An unclosed socket warns when it is collected: that must fail the file that leaked it, not a later one."""
    yield
    gc.collect()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="write what the scripts of tests/raft print into their files"
    )
    parser.addoption("--quick", action="store_true", help="of each sweep over seeds, run only the first cases")
    parser.addoption("--background", action="store_true", help="use only idle CPU; for tests under virtual time")


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if item.nodeid.startswith(SLOW) and not item.nodeid.startswith(MAIN_PATHS):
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
    # On first use Hypothesis asks gc who refers to its generator, and gc does not search frozen objects.
    with deterministic_PRNG():
        pass


def pytest_collection_finish(session: pytest.Session) -> None:
    # The tests and their modules stay to the end: each full collection would walk over all of them again.
    gc.collect()
    gc.freeze()
    # No sooner: starting an xdist worker has time limits.
    if session.config.getoption("background") and hasattr(os, "SCHED_IDLE"):
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_set_timer(item, settings):
    """A test in the background may wait minutes for a core, so its limit counts CPU time."""
    if not item.config.getoption("background"):
        return None
    signal.signal(signal.SIGPROF, lambda *_: pytest.fail(f"no end after {settings.timeout:g} s of CPU time"))
    signal.setitimer(signal.ITIMER_PROF, settings.timeout)
    item.cancel_timeout = lambda: signal.setitimer(signal.ITIMER_PROF, 0)
    return True
