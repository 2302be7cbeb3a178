"""Whole clusters in one thread under virtual time: what clients were promised holds for every seed.

A few short seeds; `make sim` runs as many long ones as you like, and `python -m quorumlog.chaos.sim --seed 17` one.
"""

import os
import subprocess
import sys

import pytest

from quorumlog.chaos.sim.cluster.failures import Verdict
from quorumlog.chaos.sim.cluster.options import NAMES, Options, draw_options
from quorumlog.chaos.sim.seeds import Job, perform
from quorumlog.chaos.sim.tally import OPTION_WORK, Tally
from quorumlog.node.metadata.features import NEWEST, OLDEST_SERVED
from tests.simulation.scenes import founded

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

SEEDS = 16
SECONDS = 12.0
ALL_OPTIONS_SEED = 18659
"""It draws every kind of fault, and each option that `upgrade` allows. It is cheap: three nodes and one producer."""
JOBS_SEED = 164
"""It draws only `jobs`, which excludes `upgrade`."""
FAIR_SEED = 891
"""It draws only `fair` and `jobs`, and no clock jumps, so that workers ask for pauses."""


@pytest.mark.sweep(quick=0)  # CI runs `make sim`, with new seeds
@pytest.mark.parametrize("first", range(0, SEEDS, 4))
def test_every_acknowledged_record_is_there_once_and_in_order_on_every_replica(first: int) -> None:
    tally = Tally()
    for seed in range(first, first + 4):
        outcome = perform(Job(seed, seconds=SECONDS))
        assert outcome.verdict is Verdict.GREEN, f"{outcome.story}\nagain: {outcome.command}"
        tally.add(outcome)
    # Green runs in which nothing happened would prove nothing.
    assert tally.acked >= 4 * SECONDS * 5
    assert sum(times for name, times in tally.counts.items() if name.startswith("fault ")) >= 8


@pytest.mark.sweep(quick=0)
def test_some_seeds_converge_without_nodes_that_stay_dead_and_some_with_all() -> None:
    outcomes = [perform(Job(seed, 3, 1.0)) for seed in range(6)]
    assert {outcome.verdict for outcome in outcomes} == {Verdict.GREEN}
    assert {outcome.counts.get("healed_without_some", 0) for outcome in outcomes} == {0, 1}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_cluster_of_one_or_two_nodes_keeps_its_promises_too(nodes: int) -> None:
    outcome = perform(Job(7, nodes, SECONDS))
    assert outcome.verdict is Verdict.GREEN, f"{outcome.story}\nagain: {outcome.command}"


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "job",
    [
        pytest.param(Job(ALL_OPTIONS_SEED, nodes=1, seconds=1.0), id="small"),
        *(
            pytest.param(Job(seed, seconds=SECONDS), id=str(seed))
            for seed in (ALL_OPTIONS_SEED, JOBS_SEED, FAIR_SEED, 1, 12)
        ),
    ],
)
@pytest.mark.processes
@pytest.mark.timeout(0)  # each run has its own limit, which counts CPU time
def test_the_same_seed_gives_the_same_trace_whatever_the_hash_seed(job: Job) -> None:
    outcome = perform(job)
    assert outcome.verdict is Verdict.GREEN, outcome.story
    command = [sys.executable, "-m", "quorumlog.chaos.sim"]
    command += ["--seed", str(job.seed), "--nodes", str(job.nodes), "--seconds", str(job.seconds)]
    hash_seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"  # another than this process has
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert f"trace {outcome.trace}" in done.stdout, f"PYTHONHASHSEED={hash_seed}: {done.stdout} {done.stderr}"


@pytest.mark.sweep(quick=0)
def test_every_option_does_its_work_and_is_counted(monkeypatch):
    options = Options(kafka=True, share=True, amqp=True, churn=True, permissions=True, level=OLDEST_SERVED)
    monkeypatch.setattr("quorumlog.chaos.sim.cluster.swarm.draw_options", lambda _: options)
    (tally := Tally()).add(outcome := perform(Job(2, 3, SECONDS, strokes=())))
    assert outcome.verdict is Verdict.GREEN, outcome.story
    idle = {name for name in OPTION_WORK if not tally.counts[name]} - {"amqp_dead_letters"}  # too rare
    assert idle == {"stream_acks", "results_acked"}
    counted = "kafka 1, share 1, amqp 1, permissions 1, churn 1, messaging 0, mqtt 0, jobs 0, fair 0, upgrade 1"
    assert counted in tally.last_line()


@pytest.mark.sweep(quick=0)  # `make sim` has these clients in some of its seeds
def test_publish_and_consume_lose_repeat_and_reorder_nothing_under_faults():
    assert set(draw_options(ALL_OPTIONS_SEED).names) == set(NAMES) - {"jobs", "fair"}
    outcome = perform(Job(ALL_OPTIONS_SEED, seconds=SECONDS))
    assert outcome.verdict is Verdict.GREEN, outcome.story
    assert outcome.counts["stream_acks"]
    assert sum(times for name, times in outcome.counts.items() if name.startswith("fault ")) >= 2


@pytest.mark.sweep(quick=0)  # `make sim` has these clients in some of its seeds
def test_jobs_with_an_id_keep_their_promises_under_faults():
    outcome = perform(Job(JOBS_SEED, seconds=SECONDS))
    assert outcome.verdict is Verdict.GREEN, outcome.story
    assert all(outcome.counts.get(name) for name in ("ids_repeated", "jobs_cancelled", "results_acked", "job_statuses"))


@pytest.mark.sweep(quick=0)  # `make sim` has these clients in some of its seeds
def test_a_fair_queue_keeps_its_limits_pauses_and_turns_under_faults():
    outcome = perform(Job(FAIR_SEED, seconds=SECONDS))
    assert outcome.verdict is Verdict.GREEN, outcome.story
    assert any(map(outcome.counts.get, ("keys_at_their_limit", "deliveries_beside_a_pause", "turns_awaited")))


def test_each_option_is_on_in_some_seeds_and_off_in_others():
    drawn = [draw_options(seed) for seed in range(100)]
    assert all(20 <= sum(name in one.names for one in drawn) <= 60 for name in NAMES)
    assert {one.level for one in drawn} == {OLDEST_SERVED, NEWEST}


def test_different_seeds_give_different_traces() -> None:
    assert founded(0).trace != founded(1).trace
