"""Safety under everything a network and a disk may do, then liveness. Replay one seed with QUORUMLOG_RAFT_SEED=n."""

import os
from collections import Counter
from functools import cache

import pytest

from quorumlog.raft.core import Core
from tests.raft.echoing_cluster import EchoingCluster
from tests.raft.interrupted_cluster import InterruptedCluster
from tests.raft.random_cluster import NOBODY, RandomCluster

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

SEEDS = 200
STEPS = 3000
INTERRUPTED_SEEDS = 30
TERMS = 60
ECHOING_SEEDS = 12
MISHAPS = 20
ONLY = os.environ.get("QUORUMLOG_RAFT_SEED")


def ranges(seeds: int, at_once: int) -> list[range]:
    if ONLY:
        return [range(int(ONLY), int(ONLY) + 1)]
    return [range(first, first + at_once) for first in range(0, seeds, at_once)]


@cache
def run_and_recover(seed: int) -> Counter[str]:
    """Returns what the seed reached before its recovery."""
    print(f"QUORUMLOG_RAFT_SEED={seed}")  # shown when the test fails; the last one is the one
    cluster = RandomCluster(seed)
    cluster.run(STEPS)
    checks = cluster.checks
    reached = Counter(
        leaders=len(checks.leaders),
        committed=len(checks.committed),
        written=len(checks.written),
        reads_answered=checks.reads_answered,
        installs=checks.installs,
        repairs=checks.repairs,
        configurations=len(checks.configurations),
        wipes=cluster.wipes,
        rebirths=cluster.rebirths,
        times_asleep=cluster.times_asleep,
    )
    cluster.recover()
    return reached


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "seeds", [pytest.param(one, marks=pytest.mark.main_path) if 0 in one else one for one in ranges(SEEDS, 10)], ids=str
)
def test_a_cluster_keeps_its_promises_and_recovers(seeds: range) -> None:
    for seed in seeds:
        run_and_recover(seed)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seeds", ranges(INTERRUPTED_SEEDS, 3), ids=str)
def test_a_quorum_finds_a_leader_whatever_earlier_leaders_have_left(seeds: range) -> None:
    for seed in seeds:
        print(f"QUORUMLOG_RAFT_SEED={seed}")
        cluster = InterruptedCluster(seed)
        cluster.run(TERMS)
        cluster.recover()


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seeds", ranges(ECHOING_SEEDS, 1), ids=str)
def test_a_quiet_group_becomes_whole_whatever_its_former_replicas_have_said(seeds: range) -> None:
    for seed in seeds:
        print(f"QUORUMLOG_RAFT_SEED={seed}")
        EchoingCluster(seed).run(MISHAPS)


def test_interrupted_leaders_leave_logs_with_which_only_a_learner_can_win(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Core, "needed", property(lambda core: False, lambda core, needed: None))
    with pytest.raises(AssertionError, match="are a quorum, and elect nobody"):  # noqa: PT012 # any of the seeds
        for seed in range(78, 378):  # the first one finds it, until a change deals the cards anew
            InterruptedCluster(seed).run(TERMS)


def test_a_match_that_a_new_replica_lacks_is_excused_only_if_the_one_before_it_acknowledged_it() -> None:
    cluster = EchoingCluster(0)
    leader = cluster.become_whole()
    peer = min(cluster.shells.keys() - {leader.node_id})
    acknowledged = leader.node.last_index
    cluster.make(peer, NOBODY)
    cluster.checks.on_replaced_unnoticed(peer)
    leader.propose(b"nobody has seen this")
    leader.take()

    cluster.checks.check_match(leader, peer, acknowledged)
    with pytest.raises(AssertionError, match=f"for matched at {peer}"):
        cluster.checks.check_match(leader, peer, leader.node.last_index)


def test_a_seed_replays_exactly() -> None:
    first, second = RandomCluster(7), RandomCluster(7)
    first.run(STEPS)
    second.run(STEPS)
    assert first.network == second.network
    assert first.checks.written == second.checks.written


@pytest.mark.sweep(quick=0)
def test_the_seeds_reach_what_they_are_for() -> None:
    reached = sum(map(run_and_recover, range(60)), Counter())
    assert reached["leaders"] > 120
    assert reached["committed"] > 1500
    assert reached["written"] - reached["committed"] > 500  # some had to give way
    assert reached["reads_answered"] > 100
    assert reached["installs"] > 20
    assert reached["repairs"] > 20
    assert reached["configurations"] > 120
    assert reached["wipes"] > 5
    assert reached["rebirths"] > 50
    assert reached["times_asleep"] > 5
