"""Groups that sleep wake for whoever needs them."""

from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.world import Pace, World
from tests.simulation.scenes import (
    acked,
    batch,
    founded,
    leader,
    leaders,
    others,
    produce,
    replica_of,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
def test_a_learner_that_woke_alone_and_gave_its_leader_up_finds_it_again() -> None:
    world = founded(pace=Pace(), make=partial(World, nodes=4))
    world.run(20.0)
    (head,) = (broker for broker in world.brokers().values() if broker.cluster.decides)
    assert head.cluster.replica is not None
    assert head.cluster.replica.raft.quiesced
    learner = world.nodes[head.cluster.replica.configuration.learners[0]]
    world.cut.add((head.node_id, learner.node_id))
    world.run(1.3)
    world.cut.clear()
    world.run(10.0)
    assert learner.broker is not None
    assert learner.broker.cluster.replica is not None
    assert learner.broker.cluster.replica.raft.leader_id == head.node_id
    assert learner.broker.cluster.replica.raft.quiesced


def after_one_record(pace):
    world, _ = with_topic(pace=pace)
    world.run(3)
    acked(world, produce(leader(world), batch([b"a"])))
    world.run((pace.heartbeat_ticks + 1) * pace.tick_seconds)
    return world, leader(world)


def test_the_first_heartbeat_after_a_record_quiesces_the_group_and_lets_followers_serve_it():
    world, _ = after_one_record(Pace())
    for node in world.nodes.values():
        assert replica_of(node).raft.quiesced
        assert values_on(world, node) == [b"a"]


@pytest.mark.parametrize(
    ("fault", "tick_seconds", "seconds"),
    [("crash", 0.1, 0.2), ("pause", 0.1, 1.3), ("pause", 0.02, 0.6), ("stall", 0.1, 1.9)],
)
def test_a_leader_that_fails_just_after_a_record_is_replaced_as_fast_as_a_busy_one(fault, tick_seconds, seconds):
    world, old = after_one_record(Pace(tick_seconds=tick_seconds))
    if fault == "stall":
        old.broker.multi._storage.refusing = True
        produce(old, batch([b"b"]))
    else:
        getattr(old, fault)()
    world.run_until(lambda: set(leaders(world)) & set(others(world, old)), seconds, "no new leader")
    assert values_on(world, leader(world)) == [b"a"]


@pytest.mark.parametrize("offset", [0.02, 0.08])
def test_replacing_a_frozen_leader_waits_for_no_tick_of_its_followers(offset):
    world, old = after_one_record(Pace())
    for node in world.nodes.values():
        node.pause()
    world.run(0.1)
    for node in others(world, old):  # a node ticks when it resumes
        node.resume()
    world.run(offset)
    old.resume()
    world.run(0.005)
    old.pause()
    world.run(1.06)
    assert set(leaders(world)) & set(others(world, old))


def test_waking_the_followers_of_a_stalled_leader_adds_nothing_to_their_timeout():
    world, old = after_one_record(Pace())
    followers = [replica_of(node).raft for node in others(world, old)]
    for raft in followers:
        raft._core.election_timeout = 10
    old.broker.multi._storage.refusing = True
    produce(old, batch([b"b"]))
    world.run_until(lambda: not any(raft.quiesced for raft in followers), 0.2, "still quiesced")
    world.run(0.905)
    assert all(raft.leader_id != old.node_id for raft in followers)


@pytest.mark.parametrize("check_pending", [False, True])
def test_a_stalled_node_does_not_count_its_stall_as_silence_of_its_peers(check_pending):
    world, head = after_one_record(Pace())
    follower, third = others(world, head)
    liveness, term = follower.broker.liveness, replica_of(head).raft.term
    world.cut.add((third.node_id, follower.node_id))
    if check_pending:  # the third node is about to count as dead, between two ticks
        while liveness.next_silent_at() >= follower.broker.tick_at:
            world.run(0.0005)
    world.cut.add((head.node_id, follower.node_id))  # as if timers ran before the waiting packets are read
    follower.pause()
    world.run(3)
    follower.resume()
    world.run(0.05)
    assert liveness.is_alive(head.node_id)
    assert liveness.is_alive(third.node_id) == (not check_pending)
    world.cut.clear()
    world.run(3)
    assert (leader(world), replica_of(head).raft.term) == (head, term)
