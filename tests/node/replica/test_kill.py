"""Processes die or freeze in the middle of a stream: nothing acknowledged is lost, doubled or out of order.

SIGKILL takes the process and leaves the kernel's page cache alone: what a node had written is there when it comes back,
synced or not. So these tests say nothing about a power cut. That an acknowledged record outlives one rests on the tests
named `test_sync_before_ack.py` (here with processes whose syncs are held back, in `tests/simulation` on storage whose
`crash()` drops what was not synced) and on the seeds of `tests/simulation/test_cluster.py`, which crash nodes that way.
"""

import signal

import pytest

import quorumlog
from tests.harness.cluster import Cluster
from tests.harness.stream import Stream, check_everywhere
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PARTITIONS = 3
SOME = 50
"""Acks per partition between two events."""


@pytest.mark.main_path
def test_leader_killed_in_the_middle_of_a_stream(shared: Cluster) -> None:
    shared.create_topic("leader-killed", PARTITIONS)
    with Stream(shared, "leader-killed", PARTITIONS) as stream:
        stream.until_more(SOME)
        victim = shared.leader_process("leader-killed")
        before = victim.replica("leader-killed", 0)
        victim.kill()
        stream.until_more(SOME)
        after = shared.leader_process("leader-killed").replica("leader-killed", 0)
        assert before is not None
        assert after is not None
        assert after.leader_epoch > before.leader_epoch
        victim.start()
        stream.until_more(SOME)
    print(f"longest stall of a partition {stream.longest_stall_seconds:.2f} s")
    check_everywhere(shared, "leader-killed", PARTITIONS, stream.acks)


@pytest.mark.sweep(quick=0)
def test_follower_killed_in_the_middle_of_a_stream(shared: Cluster) -> None:
    shared.create_topic("follower-killed", 1)
    with Stream(shared, "follower-killed", 1) as stream:
        stream.until_more(SOME)
        leader = shared.leader_process("follower-killed")
        victim = next(node for node in shared.processes if node is not leader)
        victim.kill()
        stream.until_more(SOME)
        victim.start()
        stream.until_more(SOME)
    check_everywhere(shared, "follower-killed", 1, stream.acks)


def test_all_nodes_killed_at_once_and_started_again(shared: Cluster) -> None:
    shared.create_topic("all-killed", PARTITIONS)
    with Stream(shared, "all-killed", PARTITIONS) as stream:
        stream.until_more(SOME)
        for node in shared.processes:
            node.signal(signal.SIGKILL)
        for node in shared.processes:
            node.wait()
        shared.start()
        stream.until_more(SOME)
    shared.until_ready()
    check_everywhere(shared, "all-killed", PARTITIONS, stream.acks)
    for node in shared.processes:
        status = node.status()
        assert status is not None
        assert status.state == "member", "a killed process alone never leads to REPAIR"


@pytest.mark.sweep(quick=0)
def test_a_producer_that_cannot_begin_without_a_majority_says_so(own_cluster: Cluster) -> None:
    own_cluster.create_topic("t")
    for node in own_cluster.processes:
        node.kill()
    alone = own_cluster.node(1)
    alone.start()  # it has no producer ids left to hand out
    alone.until_waiting()
    with (
        quorumlog.connect(alone.client_address) as client,
        client.producer() as producer,
        pytest.raises(quorumlog.NoLeader, match="the metadata group __cluster has no leader"),
    ):
        producer.send("t", b"x", timeout=8.0)


@pytest.mark.sweep(quick=0)
def test_frozen_leader_is_replaced_and_follows_when_it_thaws(shared: Cluster) -> None:
    shared.create_topic("leader-frozen", 1)
    with Stream(shared, "leader-frozen", 1) as stream:
        stream.until_more(SOME)
        frozen = shared.leader_process("leader-frozen")
        others = [node for node in shared.processes if node is not frozen]
        frozen.signal(signal.SIGSTOP)
        # More acks do not prove an election: they may have been on their way.
        until(lambda: any(n.replica("leader-frozen", 0).role == "leader" for n in others), "another node leads")
        with quorumlog.connect(others[0].client_address) as client:  # or the balancer gives it back after the thaw
            replicas = [node.node_id for node in (*others, frozen)]
            client.cluster.reassign({quorumlog.TopicPartition("leader-frozen", 0): replicas})
        stream.until_more(SOME)
        frozen.signal(signal.SIGCONT)
        stream.until_more(SOME)

        def follows() -> bool:
            replica = frozen.replica("leader-frozen", 0)
            return replica is not None and replica.role == "follower" and replica.leader_node_id != 0

        until(follows, "the thawed leader follows")
    check_everywhere(shared, "leader-frozen", 1, stream.acks)
