"""Forwarded topic requests, adding partitions, deleting records and the feature level, on a simulated cluster."""

import pytest

from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.features import NEWEST, OLDEST_SERVED, data_format
from quorumlog.node.storage.datadir.identity import READABLE_VERSION
from quorumlog.node.util.state_machine import UnknownCommand
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from tests.simulation.helpers.topics import controller
from tests.simulation.scenes import (
    acked,
    answer,
    batch,
    fetch,
    fetched,
    isolate,
    leader,
    others,
    produce,
    replica_of,
    restart,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def send(node, operation, request):
    responses = []
    getattr(node.api, operation)(CALLER, request, responses.append)
    node.pump()
    return responses


def ask(world, node, operation, request):
    return answer(world, send(node, operation, request), 30.0)


def at_previous_level(*args, **options):
    world = World(*args, **options)
    world.founding.feature_level = OLDEST_SERVED
    return world


CHANGES = {
    "create_topic": (pb.CreateTopicRequest(name="u"), lambda topics: "u" in topics),
    "alter_topic": (pb.AlterTopicRequest(name="t", set={"segment.ms": "5"}), lambda topics: topics["t"].configs),
    "add_partitions": (pb.AddPartitionsRequest(name="t", total=3), lambda topics: len(topics["t"].partitions) == 3),
    "delete_topic": (pb.DeleteTopicRequest(name="t"), lambda topics: "t" not in topics),
}


@pytest.mark.parametrize("operation", CHANGES)
@pytest.mark.parametrize("leader_dies", [False, True])
def test_a_forwarded_request_succeeds_although_its_first_response_is_lost(operation, leader_dies):
    world, _ = with_topic()
    request, is_done = CHANGES[operation]
    first = controller(world)
    asker = others(world, first)[0]
    deliver, lost = world.send, []

    def lose_first_response(sender, peer, lane, packet):
        if not lost and packet.forwarded_results and is_done(sender.broker.catalogue.topics):
            lost.append(packet)
        else:
            deliver(sender, peer, lane, packet)

    world.send = lose_first_response
    responses = send(asker, operation, type(request).FromString(request.SerializeToString()))
    world.run_until(lambda: bool(lost), 5.0, "no response")
    assert not responses
    if leader_dies:
        first.crash()
    assert not answer(world, responses).HasField("error")
    assert is_done(asker.broker.catalogue.topics)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("operation", ["alter_topic", "add_partitions"])
@pytest.mark.parametrize("comes_back", [True, False])
def test_a_change_waits_briefly_for_a_node_that_lags(operation, comes_back):
    world, _ = with_topic()
    request, is_done = CHANGES[operation]
    first = controller(world)
    isolate(world, late := others(world, first)[0])
    responses = send(first, operation, type(request).FromString(request.SerializeToString()))
    world.run(0.3)
    assert is_done(first.broker.catalogue.topics)
    if comes_back:
        world.cut.clear()
    assert not answer(world, responses, 1.0).HasField("error")
    assert bool(is_done(late.broker.catalogue.topics)) == comes_back
    world.run(5.0)
    assert len(responses) == 1


@pytest.mark.sweep(quick=0)
def test_a_forwarded_request_reports_refusals_and_unknown_outcomes():
    world, _ = with_topic()
    asker = others(world, controller(world))[0]
    assert ask(world, asker, "create_topic", pb.CreateTopicRequest(name="t")).error.code == pb.TOPIC_EXISTS
    assert ask(world, asker, "delete_topic", pb.DeleteTopicRequest(name="u")).error.code == pb.UNKNOWN_TOPIC
    isolate(world, asker)
    assert ask(world, asker, "create_topic", pb.CreateTopicRequest(name="u")).error.outcome == pb.OUTCOME_UNKNOWN


@pytest.mark.main_path
def test_added_partitions_are_not_denied_by_a_stale_node_and_survive_a_restart():
    world, _ = with_topic()
    acked(world, produce(leader(world), batch([b"old"])))
    first = controller(world)
    stale = others(world, first)[0]
    isolate(world, stale)
    assert len(ask(world, first, "add_partitions", pb.AddPartitionsRequest(name="t", total=2)).topic.partitions) == 2
    assert answer(world, produce(stale, batch([b"x"]), partition=1)).error.code == pb.NOT_YET_AVAILABLE
    world.cut.clear()
    world.run(3.0)
    acked(world, produce(leader(world, 1), batch([b"new"]), partition=1))
    for node in world.nodes.values():
        restart(world, node)
    world.run(3.0)
    assert [values_on(world, stale, partition) for partition in (0, 1)] == [[b"old"], [b"new"]]
    assert answer(world, produce(stale, batch([b"x"]), partition=2)).error.code == pb.UNKNOWN_PARTITION


@pytest.mark.parametrize("replicas", [1, 3])
def test_added_partitions_keep_the_topic_even_on_an_uneven_cluster(replicas):
    world, _ = with_topic()
    node = controller(world)
    ask(world, node, "create_topic", pb.CreateTopicRequest(name="skew", assignments=[{"replicas": [1]}] * 5))
    ask(world, node, "create_topic", pb.CreateTopicRequest(name="u", partitions=2, replicas=replicas))
    grown = ask(world, node, "add_partitions", pb.AddPartitionsRequest(name="u", total=3)).topic
    assert {partition.replicas[0] for partition in grown.partitions} == {1, 2, 3}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("before", "start"), [(21, 21), (-1, 24)])
def test_deleted_records_stay_deleted_on_every_replica_and_free_their_space(before, start):
    world, _ = with_topic(configs={"retention.ms": "-1"})
    down = others(world, leader(world))[0]
    down.crash()
    values = [bytes([number]) * 250_000 for number in range(24)]
    for at in range(0, 24, 2):
        acked(world, produce(leader(world), batch(values[at : at + 2])))

    def delete(offset):
        return ask(world, leader(world), "delete_records", pb.DeleteRecordsRequest(topic="t", before_offset=offset))

    assert delete(25).error.code == delete(-2).error.code == pb.OUT_OF_RANGE
    assert delete(before).log_start_offset == delete(3).log_start_offset == start
    restart(world, leader(world))
    world.run(3.0)
    down.start()
    world.run(5.0)
    assert fetched(world, fetch(leader(world), start - 1)).error.code == pb.OUT_OF_RANGE
    for node in world.nodes.values():
        assert replica_of(node).log_start_offset == start
        assert replica_of(node).log.size_bytes < 2_000_000
        assert values_on(world, node, start=start) == values[start:]


def test_an_upgrade_waits_until_every_node_supports_it():
    world, _ = with_topic(make=at_previous_level)
    first = controller(world)
    peer = others(world, first)[0]

    def upgrade(**fields):
        return ask(world, controller(world), "upgrade_cluster", pb.UpgradeClusterRequest(**fields))

    old_hello = peer.hello(first)
    old_hello.features[:] = [f"level={OLDEST_SERVED}"]
    first.broker.parts.upgrades.on_hello(old_hello)
    assert f"node {peer.node_id} supports only level {OLDEST_SERVED}" in upgrade().error.message
    peer.crash()
    world.run(3.0)
    assert f"node {peer.node_id} is down" in upgrade().error.message
    peer.start()
    world.run(3.0)
    assert upgrade(feature_level=NEWEST + 1).error.code == pb.UNSUPPORTED_VERSION
    assert upgrade(validate_only=True).feature_level == NEWEST
    assert [upgrade().previous_feature_level for _ in range(2)] == [OLDEST_SERVED, NEWEST]
    assert upgrade(feature_level=OLDEST_SERVED).error.code == pb.INVALID_REQUEST
    assert f"supports only feature level {OLDEST_SERVED}" in first.refuse(old_hello).message
    restored = Catalogue()
    restored.restore(first.broker.catalogue.snapshot())
    assert restored.feature_level == NEWEST


def test_this_version_reads_exactly_the_levels_that_it_supports():
    assert data_format(NEWEST) == READABLE_VERSION
    with pytest.raises(UnknownCommand):
        Catalogue().decode(internal_pb2.ClusterCommand(raise_feature_level={"level": NEWEST + 1}).SerializeToString())
    with pytest.raises(UnknownCommand):
        Catalogue().restore(internal_pb2.ClusterSnapshot(feature_level=NEWEST + 1).SerializeToString())
