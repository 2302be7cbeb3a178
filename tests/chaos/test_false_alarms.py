"""What a sound node may do raises no alarm, though it looks much like what must never happen."""

import random
from collections.abc import Callable
from itertools import combinations

import pytest

from quorumlog.chaos.sim.checks.invariants import Invariants
from quorumlog.chaos.sim.clients.producers import Metadata
from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.channel import CLIENTS, Channel
from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.chaos.sim.cluster.node import CALLER, SimNode
from quorumlog.chaos.sim.cluster.swarm import Swarm
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.chaos.sim.disaster.readers import CATCH_UP_SECONDS
from quorumlog.chaos.sim.faults import operators
from quorumlog.chaos.sim.faults.atlas import Atlas
from quorumlog.chaos.sim.run import Run
from quorumlog.chaos.sim.stories import Story
from quorumlog.node.broker.admin.nodes import NodesHandler
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.storage.datadir.opened import NodeState
from quorumlog.node.storage.datadir.watermark import WATERMARK_NAME
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import peer_pb2
from quorumlog.raft import LogIndex, NodeId
from tests.simulation.helpers.disks import lose_identity
from tests.simulation.helpers.moving import decider, drain, hosts, reassign
from tests.simulation.scenes import FAST, acked, batch, find_replica, leader, others, produce, replica_of, values_on

pytestmark = [pytest.mark.slow, pytest.mark.sweep(quick=0)]

TERM_BYTE = 26
"""Of a stored entry."""


def watched(seed: int = 1) -> tuple[World, SimNode]:
    """A cluster under all invariants, and a node that follows in its topic."""
    world = World(seed, pace=FAST)
    Invariants(world)
    world.found()
    create_topic(world, "t", 1)
    world.run(1.0)
    return world, others(world, leader(world))[0]


def test_a_copy_of_a_database_may_have_a_flipped_bit_in_the_term_of_its_last_entry() -> None:
    world, node = watched()
    key = log_key(replica_of(node).group_id, replica_of(node).raft.last_index)
    flipped = bytearray(node.storage.get(Family.LOG, key) or b"")
    flipped[TERM_BYTE] ^= 16
    node.storage.damage(Family.LOG, key, bytes(flipped))
    copy = node.copy_disk()
    acked(world, produce(leader(world), batch([b"a"])))
    world.run(0.5)

    node.crash()
    node.restore_disk(copy)
    node.start()
    world.run(5.0)
    assert values_on(world, node) == [b"a"]


def test_an_older_copy_may_be_turned_away_twice_where_only_the_second_peer_knows_of_its_last_votes() -> None:
    world, node = watched()
    first, second = others(world, node)
    copy = node.copy_disk()
    acked(world, produce(leader(world), batch([b"a"])))
    world.run(0.5)
    first.stop()
    world.run(3.0)  # what it led elects again, and it hears nothing of that

    node.crash()
    second.stop()
    first.start()
    node.restore_disk(copy)
    for late, state in ((node, NodeState.REPAIR), (second, NodeState.WIPED)):
        late.start()
        world.run(1.0)
        assert node.opened is not None
        assert node.opened.state is state


@pytest.mark.parametrize("seed", range(1, 5))
def test_an_older_copy_may_fail_to_sync_the_mark_that_says_so(seed: int) -> None:
    """The mark is there afterwards or not, as the seed has it."""
    world, node = watched(seed)
    copy = node.copy_disk()
    acked(world, produce(leader(world), batch([b"a"])))
    world.run(0.5)
    node.crash()
    node.restore_disk(copy)
    world.cut = {link for other in world.nodes for link in ((node.node_id, other), (other, node.node_id))}
    node.start()
    world.run(1.0)
    node.files.fail_next_sync = True
    world.cut.clear()
    world.run(5.0)
    assert not node.files.fail_next_sync
    assert values_on(world, node) == [b"a"]


def test_an_older_copy_in_repair_may_count_where_it_does_not_know_that_it_ever_spoke() -> None:
    """Only its peers can tell, and they turn it away."""
    world, node = watched()
    create_topic(world, "u", 1)
    born, copy = replica_of(node, topic="u"), node.copy_disk()
    assert born.raft.term == 0
    world.run(1.0)
    node.crash()
    node.restore_disk(copy)
    node.files.remove(WATERMARK_NAME)
    world.cut = {link for other in world.nodes for link in ((node.node_id, other), (other, node.node_id))}
    node.start()
    assert world.brokers()[node.node_id].multi.replicas[born.group_id].counting
    world.cut.clear()
    world.run(1.0)
    assert node.opened is not None
    assert node.opened.state is NodeState.WIPED


def test_but_nobody_is_wiped_for_votes_that_it_has_not_forgotten() -> None:
    world, node = watched()
    node.end_older_copy(peer_pb2.Refusal(older_copy=True, votes_forgotten=True))
    with pytest.raises(Violation, match="comes back as"):
        world.run(1.0)


def test_a_match_may_fall_within_a_session_where_the_replica_begins_anew_but_not_ever_after() -> None:
    world, node = watched()
    acked(world, produce(leader(world), batch([b"a"])))
    world.run(0.1)
    lost = replica_of(node)
    lost.log_lost = True
    lost.stop("made to begin anew")
    world.run(0.1)
    acked(world, produce(leader(world), batch([b"b"])))
    world.run(2.0)
    assert replica_of(node) is not lost
    assert values_on(world, node) == [b"a", b"b"]

    leadership = replica_of(leader(world)).raft._core.leadership
    assert leadership is not None
    leadership.progress[NodeId(node.node_id)].match_index = leadership.counted[NodeId(node.node_id)] = LogIndex(0)
    with pytest.raises(Violation, match="falls from"):
        acked(world, produce(leader(world), batch([b"c"])))


def test_no_second_disk_is_robbed_while_an_older_copy_takes_itself_for_whole() -> None:
    world, node = watched()
    atlas, second = Atlas(world), leader(world)
    copy = node.copy_disk()
    acked(world, produce(second, batch([b"a"])))
    world.run(0.5)

    atlas.hurt_now(node)
    node.crash()
    node.restore_disk(copy)
    world.cut = {(node.node_id, other) for other in world.nodes}
    node.start()
    world.run(1.0)
    assert not atlas.may_hurt(second)
    world.heal()
    world.run(5.0)
    assert atlas.may_hurt(second)


def test_a_wiped_voter_is_not_whole_because_those_who_know_that_it_votes_are_down() -> None:
    world = World(1, nodes=5, pace=FAST, groups_partitions=1)
    Admission(world)
    world.found()
    create_topic(world, "t", 1)
    wiped, *rest = (world.nodes[node_id] for node_id in hosts(world))
    new = next(node for node in others(world, decider(world)) if node.node_id not in hosts(world))
    atlas = Atlas(world)
    world.run(1.0)
    new.stop()  # so the move does not end
    reassign(world, [node.node_id for node in (*rest, new)])
    atlas.hurt_now(wiped)
    lose_identity(world, wiped)
    world.run(10.0)
    assert find_replica(wiped) is None, "the scene needs a voter that is not to get its replica again"
    assert not atlas.may_hurt(rest[0])

    for node in rest:
        node.crash()
    assert not atlas.may_hurt(rest[0])


def test_a_match_may_fall_where_a_new_session_begins_and_its_stream_breaks_before_one_turn() -> None:
    world, other = watched()
    node = leader(world)
    world.break_stream(other, node)
    other.crash()
    acked(world, produce(node, batch([b"b"])))
    world.faults.burst_max = 0.05
    other.start()
    world.break_stream(other, node)
    acked(world, produce(node, batch([b"c"])))


def test_no_node_stays_dead_while_it_is_unknown_where_a_new_topic_will_be() -> None:
    run = Run(Swarm(2, nodes=7))
    run.prepare()
    rng = random.Random(1)
    assert operators.recreate(run.field, rng)
    run.world.run(1.0)
    assert any(run._choose_dead() for _ in range(20))
    assert operators.recreate(run.field, rng)
    assert not any(run._choose_dead() for _ in range(20))
    run.world.run(1.0)
    assert any(run._choose_dead() for _ in range(20))


def test_nothing_is_taken_from_the_quarantine_of_a_removed_node_which_in_earnest_answers_nobody() -> None:
    story = Story(60542, strokes=())
    world, rng = story.world, random.Random(1)
    world.found()
    node = world.nodes[1]
    lose_identity(world, node)
    assert story.recoveries.from_quarantine(story.field, rng)
    drain(world, node.node_id)
    request = pb.RemoveNodeRequest(node_id=node.node_id)
    world.run(10.0)
    assert operators.decide(story.field, "it goes", lambda api, reply: api.remove_node(CALLER, request, reply))
    world.run(1.0)
    assert not story.recoveries.from_quarantine(story.field, rng)


def test_a_deleted_topic_has_promised_nothing_should_a_recovered_cluster_know_it_again() -> None:
    story = Story(1, strokes=())
    world = story.world
    world.found()
    create_topic(world, "t", 1)
    world.run(3.0)
    story.promises.write("t")
    world.run(1.0)
    (written,) = story.promises.written
    promise = written.group_id, written.at, written.results[0].leader_epoch
    assert story.losses.stands(*promise)
    request = pb.DeleteTopicRequest(name="t")
    assert operators.decide(story.field, "it goes", lambda api, reply: api.delete_topic(CALLER, request, reply))
    world.run(1.0)
    assert not story.losses.stands(*promise)


def test_members_are_waited_for_where_a_record_that_was_given_up_is_committed_after_they_had_caught_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = Run(Swarm(1, nodes=3, seconds=2.0), strokes=())
    world = run.world

    def commit_late() -> None:
        world.cut.update((node_id, CLIENTS) for node_id in world.nodes)
        world.after(3.0, world.cut.clear)
        acked(world, produce(leader(world, 0, "ledger"), batch([b"9 ledger 0 1 "], producer_id=999), topic="ledger"))

    monkeypatch.setattr(run, "_check_disks", commit_late)
    run.go()
    assert run.load.deliveries["auditors"][-1].value == b"9 ledger 0 1 "


def test_a_node_that_was_to_stay_is_switched_off_where_its_removal_was_decided_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = Run(Swarm(1, nodes=4, seconds=2.0), strokes=())
    run.prepare()
    assert any(operators.remove_node(run.field, random.Random(draw)) for draw in range(10))
    (node_id,) = run.field.leaving
    remove_node, drain_node = NodesHandler.remove_node, NodesHandler.drain_node

    def remove_first(
        members: NodesHandler, request: pb.DrainNodeRequest, reply: Callable[[pb.DrainNodeResponse], None]
    ) -> None:
        remove_node(members, pb.RemoveNodeRequest(node_id=node_id), lambda _: None)
        drain_node(members, request, reply)

    monkeypatch.setattr(NodesHandler, "remove_node", lambda *_: None)
    monkeypatch.setattr(NodesHandler, "drain_node", remove_first)
    run.world.run(operators.GOING_SECONDS + 15.0)
    assert run.world.counts["nodes_removed"] == 1
    assert run.world.nodes[node_id].dead


def test_a_client_finds_the_one_node_that_knows_a_leader_whatever_it_draws(monkeypatch: pytest.MonkeyPatch) -> None:
    """In story 62013 it drew 68 times among seven nodes, and never that one. The shipped client asks them in turn."""
    world = World(1, nodes=4, groups_partitions=1)
    world.found()
    create_topic(world, "t", 1)
    world.run(3.0)
    (unaware,) = (node for node in world.nodes.values() if find_replica(node) is None)
    monkeypatch.setattr(Channel, "anyone", lambda _: unaware.address)
    metadata = Metadata(Channel(world), world.rng)

    def ask() -> None:
        metadata.refresh({"t"}, ask)

    ask()
    world.run_until(lambda: metadata.cache.leader("t", 0) is not None, CATCH_UP_SECONDS, "it finds no leader")


def test_a_node_that_is_still_to_be_added_is_not_taken_for_one_that_has_been_removed() -> None:
    run = Run(Swarm(1, nodes=3), strokes=())
    run.prepare()
    assert operators.add_node(run.field, random.Random(1))
    for seed in range(20):
        operators.remove_node(run.field, random.Random(seed))
        assert 4 not in run.field.leaving
        run.field.leaving.clear()
    run.world.run(10.0)
    assert not run.field.coming


@pytest.mark.parametrize("applied", [False, True])
def test_most_of_those_who_are_about_to_be_the_voters_do_not_stay_dead(applied: bool) -> None:
    """In seed 1182 two of five stayed dead, when three with both of them had just been chosen to vote."""
    world = World(1, nodes=5, groups_partitions=1)
    world.found()
    world.run(5.0)
    atlas, broker = Atlas(world), decider(world).broker
    assert broker is not None
    cluster = broker.multi.replicas[CLUSTER_GROUP_ID].raft
    drain(world, 2)
    last_index = cluster.last_index
    world.run_until(lambda: cluster.last_index > last_index, 5.0, "no voters are proposed")
    if applied:
        world.run_until(lambda: len(broker.catalogue.voters) == 3, 5.0, "no voters are chosen")
    assert len(cluster.configuration.voters) == 5, "the scene needs a change that has not begun"
    quorums = [alive for alive in combinations(world.nodes, 3) if atlas.is_quorum(alive)]

    world.run_until(lambda: len(broker.catalogue.voters) == 3, 5.0, "no voters are chosen")
    assert [alive for alive in quorums if len({*alive} & {*broker.catalogue.voters}) < 2] == []
