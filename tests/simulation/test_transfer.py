"""TransferLeadership answers when it is known who leads, and says who does when that is not the node asked for."""

import pytest

from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.leadership.balancer import BALANCE_SECONDS
from quorumlog.proto import client_pb2 as pb
from tests.node.broker.lone_broker import LoneBroker
from tests.simulation.helpers.compaction import call
from tests.simulation.helpers.leadership import transfer
from tests.simulation.helpers.moving import decider, group_of, reassign, settled, world_of
from tests.simulation.scenes import (
    FAST,
    IDLE,
    acked,
    answer,
    batch,
    isolate,
    leader,
    others,
    produce,
    replica_of,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

ELECTION_SECONDS = 10 * FAST.tick_seconds


def refused(world: World, answers: list[pb.TransferLeadershipResponse]) -> pb.Error:
    response = answer(world, answers)
    assert isinstance(response, pb.TransferLeadershipResponse)
    assert response.HasField("error")
    return response.error


@pytest.mark.main_path
@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("seed", range(5))
def test_it_answers_once_the_other_node_leads(seed: int) -> None:
    world, _ = with_topic(seed)
    old = leader(world)
    world.run(1.0)
    target = others(world, old)[seed % 2]
    answers = transfer(old, target.node_id)
    assert not answers, "it has only begun"
    assert not answer(world, answers, ELECTION_SECONDS).HasField("error")
    assert replica_of(target).raft.is_leader
    assert replica_of(old).raft.leader_id == target.node_id
    acked(world, produce(leader(world), batch([b"a"])))


def test_who_leads_already_answers_at_once_and_who_follows_names_the_leader() -> None:
    world, _ = with_topic()
    node = leader(world)
    assert transfer(node, node.node_id) == [pb.TransferLeadershipResponse()]
    (told,) = transfer(others(world, node)[0], node.node_id)
    assert (told.error.code, told.error.leader.node_id) == (pb.NOT_LEADER, node.node_id)


def test_a_node_that_is_down_is_refused_without_stopping_the_partition() -> None:
    world, _ = with_topic()
    node = leader(world)
    target = others(world, node)[0]
    target.crash()
    (told,) = transfer(node, target.node_id)
    assert (told.error.code, told.error.retriable) == (pb.NOT_YET_AVAILABLE, True)
    assert told.error.message == (
        f"cannot make node {target.node_id} the leader of topic 't' partition 0: "
        f"it is unreachable from node {node.node_id}; node {node.node_id} is still the leader"
    )
    assert f"whether node {target.node_id} is up" in told.error.hint
    acked(world, produce(node, batch([b"a"])), ELECTION_SECONDS)


def test_a_node_whose_replica_still_learns_is_refused_for_now_only() -> None:
    world = world_of(4)
    settled(world)
    before = group_of(world).replicas
    (new,) = world.nodes.keys() - set(before)
    world.nodes[new].hold_syncs()
    reassign(world, [*before, new])
    world.run(1.0)
    (told,) = transfer(leader(world), new)
    assert (told.error.code, told.error.retriable) == (pb.NOT_YET_AVAILABLE, True)
    assert "its replica is still catching up" in told.error.message


def test_a_node_that_is_stopping_is_refused_as_well() -> None:
    world, _ = with_topic()
    node = leader(world)
    target = others(world, node)[0]
    assert target.broker is not None
    target.broker.begin_stop()
    world.run(0.05)
    (told,) = transfer(node, target.node_id)
    assert (told.error.code, told.error.retriable) == (pb.NOT_YET_AVAILABLE, True)
    assert f"it is stopping; node {node.node_id} is still the leader" in told.error.message


def test_a_transfer_that_is_only_tried_out_is_refused_like_another_and_moves_nothing() -> None:
    world, _ = with_topic()
    node = leader(world)
    alive, dead = others(world, node)
    assert transfer(node, alive.node_id, validate_only=True) == [pb.TransferLeadershipResponse()]
    dead.crash()
    (told,) = transfer(node, dead.node_id, validate_only=True)
    assert told.error.code == pb.NOT_YET_AVAILABLE
    world.run(ELECTION_SECONDS)
    assert replica_of(node).raft.is_leader


def test_a_node_that_does_not_take_over_is_given_up_after_an_election_timeout() -> None:
    world, _ = with_topic()
    node = leader(world)
    target, third = others(world, node)
    world.run(1.0)
    world.cut.add((node.node_id, target.node_id))  # it is heard, and hears nothing
    answers = transfer(node, target.node_id)
    world.run(ELECTION_SECONDS / 2)
    assert not answers
    told = refused(world, answers)
    assert (told.code, told.retriable) == (pb.NOT_YET_AVAILABLE, True)
    assert "it did not take over within an election timeout" in told.message
    assert f"node {node.node_id} is still the leader" in told.message
    assert told.leader.node_id == node.node_id
    assert not replica_of(third).raft.is_leader


def test_it_is_not_said_to_have_failed_while_slow_ticks_keep_it_going() -> None:
    world, _ = with_topic()
    node = leader(world)
    target = others(world, node)[0]
    for broker in world.brokers().values():
        broker.ticker.stretch = lambda: 5  # type: ignore[method-assign]
    target.hold_syncs()
    acked(world, produce(node, batch([b"a"])))
    assert answer(world, transfer(node, target.node_id)).error.code == pb.NOT_YET_AVAILABLE
    assert replica_of(node).raft.transferring_to is None


def test_a_leader_that_loses_everybody_meanwhile_answers_too() -> None:
    world, _ = with_topic()
    node = leader(world)
    answers = transfer(node, others(world, node)[0].node_id)
    isolate(world, node)
    told = refused(world, answers)
    assert told.retriable
    assert "is still the leader" in told.message or "no leader is known here" in told.message


def test_a_deleted_topic_ends_it() -> None:
    world, _ = with_topic()
    node = leader(world)
    target = others(world, node)[0]
    world.run(1.0)
    target.hold_syncs()  # it takes over late
    decider = next(one for one in world.nodes.values() if one.broker is not None and one.broker.cluster.decides)
    assert decider.broker is not None
    acked(world, produce(node, batch([b"a"])))
    answers = transfer(node, target.node_id)
    decider.broker.parts.admin.delete_topic(pb.DeleteTopicRequest(name="t"), lambda response: None)
    decider.pump()
    told = refused(world, answers)
    assert told.code == pb.UNKNOWN_TOPIC


def test_a_node_that_could_not_catch_up_does_not_stop_the_partition_again_until_it_has() -> None:
    world, _ = with_topic()
    node = leader(world)
    target = others(world, node)[0]
    world.run(1.0)
    target.hold_syncs()
    acked(world, produce(node, batch([b"a"])))
    assert "it did not take over" in refused(world, transfer(node, target.node_id)).message
    for validate_only in (True, False):
        (told,) = transfer(node, target.node_id, validate_only=validate_only)
        assert "it has not caught up since the last attempt" in told.error.message
        assert told.error.retriable
    assert replica_of(node).raft.transferring_to is None
    target.release_syncs()
    world.run(ELECTION_SECONDS)
    assert not answer(world, transfer(node, target.node_id)).HasField("error")


def test_leader_changes_are_logged_and_many_at_once_are_summarized(caplog):
    caplog.set_level("INFO", "quorumlog.node.broker.leadership.change_log")
    world, _ = with_topic(0)
    world.run(5.0)
    old = leader(world)
    new, term = others(world, old)[0], replica_of(old).raft.term
    transfer(old, new.node_id)
    world.run(ELECTION_SECONDS)
    assert f"node {old.node_id} stepped down as leader of t partition 0 (term {term})" in caplog.messages
    assert f"node {new.node_id} became leader of t partition 0 (term {term + 1})" in caplog.messages

    node = LoneBroker()
    node.pass_time(5)
    caplog.clear()
    node.create("wide", partitions=20)
    node.pass_time(1)
    (line,) = caplog.messages
    assert line.startswith("node 1 became leader of 20 partitions and stepped down from 0: became leader of wide")


def move(world: World, target: int) -> pb.TransferLeadershipResponse:
    request = pb.TransferLeadershipRequest(topic="t", to_node_id=target, prefer=True)
    return answer(world, call(leader(world), "transfer_leadership", request), 20.0)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seed", range(4))
def test_a_preferred_target_stays_through_a_new_metadata_leader_and_its_own_restart(seed: int) -> None:
    world = world_of(3, seed, pace=IDLE)
    settled(world)
    before = group_of(world).replicas
    target = world.nodes[before[1 + seed % 2]]
    assert not move(world, target.node_id).HasField("error")
    term = replica_of(target).raft.term
    world.run(4 * BALANCE_SECONDS)
    assert (leader(world), replica_of(target).raft.term) == (target, term)
    for node in decider(world), target:
        node.crash()
        world.run(2 * BALANCE_SECONDS)
        node.start()
        world.run(4 * BALANCE_SECONDS)
        assert leader(world) is target
    assert sorted(group_of(world).replicas) == sorted(before)
    assert group_of(world).settled


@pytest.mark.sweep(quick=0)
def test_a_refused_target_is_not_preferred() -> None:
    world = world_of(3, pace=IDLE)
    settled(world)
    before = group_of(world).replicas
    target = others(world, leader(world))[0]
    target.crash()
    assert move(world, target.node_id).error.code == pb.NOT_YET_AVAILABLE
    world.run(BALANCE_SECONDS)
    assert group_of(world).replicas == before
