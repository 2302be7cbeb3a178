"""Safety under everything a network and a disk may do, then liveness. Replay one seed with QUORUMLOG_RAFT_SEED=n."""

import os

import pytest

from quorumlog.raft.core import Core
from tests.raft.echoing_cluster import EchoingCluster
from tests.raft.interrupted_cluster import InterruptedCluster
from tests.raft.random_cluster import NOBODY, RandomCluster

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


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("seeds", ranges(SEEDS, 20), ids=str)
def test_a_cluster_keeps_its_promises_and_recovers(seeds: range) -> None:
    for seed in seeds:
        print(f"QUORUMLOG_RAFT_SEED={seed}")  # shown when the test fails; the last one is the one
        cluster = RandomCluster(seed)
        cluster.run(STEPS)
        cluster.recover()


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seeds", ranges(INTERRUPTED_SEEDS, 10), ids=str)
def test_a_quorum_finds_a_leader_whatever_earlier_leaders_have_left(seeds: range) -> None:
    for seed in seeds:
        print(f"QUORUMLOG_RAFT_SEED={seed}")
        cluster = InterruptedCluster(seed)
        cluster.run(TERMS)
        cluster.recover()


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seeds", ranges(ECHOING_SEEDS, 4), ids=str)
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


def test_the_seeds_reach_what_they_are_for() -> None:
    clusters = [RandomCluster(seed) for seed in range(60)]
    for cluster in clusters:
        cluster.run(STEPS)
    checks = [cluster.checks for cluster in clusters]
    assert sum(len(one.leaders) for one in checks) > 120
    assert sum(len(one.committed) for one in checks) > 1500
    assert sum(len(one.written) - len(one.committed) for one in checks) > 500  # some had to give way
    assert sum(one.reads_answered for one in checks) > 100
    assert sum(one.installs for one in checks) > 20
    assert sum(one.repairs for one in checks) > 20
    assert sum(len(one.configurations) for one in checks) > 120
    assert sum(cluster.wipes for cluster in clusters) > 5
    assert sum(cluster.rebirths for cluster in clusters) > 50
    assert sum(cluster.times_asleep for cluster in clusters) > 5
