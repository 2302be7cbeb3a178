"""What a coordinator says of its groups is true when it says so: one that has been deposed says nothing of them."""

from collections.abc import Callable
from typing import Any

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.groups import MemberStream
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.metadata.topics import GROUPS_PARTITIONS, GROUPS_TOPIC
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.murmur2 import partition_for_key
from tests.simulation.scenes import answer, founded, isolate, leader, leaders, others

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

GROUP = "g"
PARTITION = partition_for_key(GROUP.encode(), GROUPS_PARTITIONS)

Reply = Callable[[Any], None]
Ask = Callable[[Broker, Reply], None]


def coordinator(world: World) -> SimNode:
    return leader(world, PARTITION, GROUPS_TOPIC)


def ask(node: SimNode, question: Ask) -> list[Any]:
    """Ask a node; its answer will be appended to the list returned."""
    assert node.broker is not None
    answers: list[Any] = []
    question(node.broker, answers.append)
    node.pump()
    return answers


def commit(offset: int) -> Ask:
    request = pb.CommitOffsetsRequest(group=GROUP)
    request.offsets.add(partition=pb.TopicPartition(topic="t", partition=0), offset=offset)
    return lambda broker, reply: broker.parts.groups.commit_offsets(request, reply)


def list_groups(broker: Broker, reply: Reply) -> None:
    broker.parts.groups.list_groups(reply)


def describe(broker: Broker, reply: Reply) -> None:
    broker.parts.groups.describe_group(pb.DescribeGroupRequest(group=GROUP), reply)


def fetch_offsets(broker: Broker, reply: Reply) -> None:
    request = pb.FetchOffsetsRequest(group=GROUP)
    request.partitions.add(topic="t", partition=0)
    broker.parts.groups.fetch_offsets(request, reply)


def delete(broker: Broker, reply: Reply) -> None:
    broker.parts.groups.delete_group(pb.DeleteGroupRequest(group=GROUP), reply)


def committed(world: World) -> World:
    create_topic(world, "t", 1)
    done = answer(world, ask(coordinator(world), commit(3)))
    assert not done.HasField("error"), done.error
    return world


@pytest.mark.main_path
def test_the_coordinator_lists_describes_and_tells_offsets() -> None:
    world = committed(founded())
    node = coordinator(world)
    assert [group.group for group in answer(world, ask(node, list_groups)).groups] == [GROUP]
    assert answer(world, ask(node, describe)).group == GROUP
    assert [entry.offset for entry in answer(world, ask(node, fetch_offsets)).offsets] == [3]
    for other in others(world, node):
        assert not answer(world, ask(other, list_groups)).groups, "each node lists what it coordinates"


def test_lists_name_the_partitions_whose_groups_they_hold() -> None:
    world = committed(founded())
    world.run(2.0)
    lists = [answer(world, ask(node, list_groups)) for node in world.nodes.values()]
    assert {told.partition_count for told in lists} == {GROUPS_PARTITIONS}
    assert sorted(partition for told in lists for partition in told.partitions) == list(range(GROUPS_PARTITIONS))
    left = coordinator(world)
    for node in others(world, left):
        node.crash()
    world.run(10.0)
    alone = answer(world, ask(left, list_groups))
    assert (list(alone.groups), list(alone.partitions), alone.partition_count) == ([], [], GROUPS_PARTITIONS)


@pytest.mark.parametrize("question", [list_groups, describe, fetch_offsets])
def test_a_coordinator_that_is_cut_off_tells_nothing_old(question: Ask) -> None:
    world = committed(founded())
    old = coordinator(world)
    isolate(world, old)
    answers: list[Any] = []
    while old in leaders(world, PARTITION, GROUPS_TOPIC):
        # It believes that it leads, and another one may do so by now.
        answers.append(ask(old, question))
        world.run(0.02)
    assert len(answers) > 3
    world.run(1.0)
    new = coordinator(world)
    assert new is not old
    deleted = answer(world, ask(new, delete))
    assert not deleted.HasField("error"), deleted.error
    for (told,) in answers:
        assert told.HasField("error") or not getattr(told, "groups", True), f"node {old.node_id}: {told}"


def list_for_kafka(broker: Broker, reply: Reply) -> None:
    def names(states):
        reply([name for state in states for name in state.groups])

    broker.answer(None, broker.parts.listings.collect(GROUPS_TOPIC, GroupsState, lambda: broker.catalogue.nodes), names)


def move_coordinator(world: World) -> tuple[SimNode, SimNode]:
    world.run(2.0)
    old = coordinator(world)
    new = others(world, old)[0]
    request = pb.TransferLeadershipRequest(topic=GROUPS_TOPIC, partition=PARTITION, to_node_id=new.node_id)
    ask(old, lambda broker, reply: broker.parts.transfers.transfer(request, reply))
    world.run_until(lambda: leaders(world, PARTITION, GROUPS_TOPIC) == [new], 5.0, "the coordinator does not move")
    return old, new


@pytest.mark.parametrize("lags", [False, True])
def test_the_previous_coordinator_lists_a_group_until_it_is_deleted(lags: bool) -> None:
    world = committed(founded())
    old, new = move_coordinator(world)
    assert answer(world, ask(old, list_for_kafka)) == [GROUP]
    if lags:
        world.cut.add((new.node_id, old.node_id))
    assert not answer(world, ask(new, delete)).HasField("error")
    listed = ask(old, list_for_kafka)
    world.run(0.05)
    world.cut.clear()
    assert answer(world, listed) == []


def test_the_previous_coordinator_lists_a_group_although_the_next_has_crashed() -> None:
    world = committed(founded())
    old, new = move_coordinator(world)
    new.crash()
    assert answer(world, ask(old, list_for_kafka)) == [GROUP]


def join(node: SimNode, member_id: str = "", member_epoch: int = 0) -> list[pb.GroupResponse]:
    """Open a session of the group at a node; what it says will be appended to the list returned."""
    wanted = pb.GroupJoin(group=GROUP, topics=["t"], member_id=member_id, member_epoch=member_epoch)

    def open_session(broker: Broker, reply: Reply) -> None:
        broker.parts.groups.on_request(MemberStream(reply, lambda: None), pb.GroupRequest(join=wanted))

    return ask(node, open_session)


def deposed_in_a_pause(world: World) -> SimNode:
    """A coordinator that was deposed while its process stood still, and has not noticed yet."""
    old = coordinator(world)
    isolate(world, old)
    old.pause()
    world.run_until(lambda: leaders(world, PARTITION, GROUPS_TOPIC)[0] is not old, 20.0, "nobody takes over")
    return old


def test_a_deposed_coordinator_turns_no_member_out() -> None:
    world = committed(founded())
    old = deposed_in_a_pause(world)
    joined = answer(world, join(coordinator(world))).joined
    old.resume()
    # The member's stream broke, and this node was the first to be asked for the coordinator: it named itself.
    refused = answer(world, join(old, joined.member_id, joined.member_epoch))
    assert refused.error.code == pb.NOT_COORDINATOR, "for another error the member gives up its place"


def test_a_deposed_coordinator_welcomes_nobody() -> None:
    world = committed(founded())
    joined = answer(world, join(coordinator(world))).joined
    old = deposed_in_a_pause(world)
    old.resume()
    refused = answer(world, join(old, joined.member_id, joined.member_epoch))
    assert refused.error.code == pb.NOT_COORDINATOR, "what it hands out may be somebody else's by now"
