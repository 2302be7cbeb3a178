"""Readers whose position is of what a recovery has given up pass over nothing that the partition goes on with."""

import pytest

from quorumlog.chaos.sim.clients.members import Delivery, SimMember
from quorumlog.core.consumer.fetch_requests import FetchSettings
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.epochs import RECOVERED_TERMS
from quorumlog.records import Offset, TopicPartition
from tests.simulation.helpers.recovering import recovered
from tests.simulation.scenes import (
    acked,
    batch,
    fetch,
    fetched,
    isolate,
    leader,
    leaders,
    others,
    produce,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("position", [2, 3, 4])
def test_the_logs_part_before_what_a_deposed_leader_alone_had_appended(position: int) -> None:
    world, _ = with_topic()
    deposed = leader(world)
    acked(world, produce(deposed, batch([b"a"])))
    world.run(0.5)
    isolate(world, deposed)
    produce(deposed, batch([b"x", b"y"]))
    world.run_until(lambda: any(node is not deposed for node in leaders(world)), 20.0, "nobody follows it")
    successor = leader(world)
    epoch = acked(world, produce(successor, batch([b"b", b"c", b"d"]))).leader_epoch
    for node in others(world, deposed):
        node.crash()
    world.run(3.0)
    recovered(world, deposed, "t")
    assert values_on(world, deposed) == [b"a", b"x", b"y"]
    error = fetched(world, fetch(deposed, position, epoch=epoch)).error
    assert (error.code, error.end_offset) == (pb.DIVERGED, 1)
    assert "offset 1" in error.message
    assert not fetched(world, fetch(deposed, 1, epoch=error.leader_epoch)).HasField("error")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("again", [False, True], ids=["elected", "recovered again"])
def test_the_logs_part_at_their_beginning_for_a_reader_of_a_recovery_that_was_lost(again: bool) -> None:
    world, _ = with_topic()
    node = leader(world)
    acked(world, produce(node, batch([b"a"])))
    world.run(0.5)
    lost, third = others(world, node)
    lost.crash()
    acked(world, produce(node, batch([b"b", b"c"])))
    world.run(0.5)
    node.crash()
    third.crash()
    lost.start()
    world.run(3.0)
    recovered(world, lost, "t")
    epoch = acked(world, produce(lost, batch([b"x"]))).leader_epoch
    lost.crash()
    node.start()
    world.run(3.0)
    if again:
        recovered(world, node, "t")
    third.start()
    world.run(5.0)
    node = leader(world)
    assert values_on(world, node) == [b"a", b"b", b"c"]
    error = fetched(world, fetch(node, 2, epoch=epoch)).error
    assert (error.code, error.end_offset) == (pb.DIVERGED, 0)


def test_a_follower_that_has_not_heard_of_a_recovery_sends_its_readers_on() -> None:
    world, _ = with_topic()
    node = leader(world)
    epoch = acked(world, produce(node, batch([b"a", b"b"]))).leader_epoch
    world.run(0.5)
    answer = fetched(world, fetch(others(world, node)[0], 1, epoch=epoch + RECOVERED_TERMS, any_replica=True))
    assert answer.error.code == pb.NOT_YET_AVAILABLE


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("committed", "settings"),
    [
        (None, FetchSettings(start="latest", on_diverged="reset")),
        (99, FetchSettings(reset="latest", on_diverged="reset")),
    ],
    ids=["start", "reset"],
)
def test_a_consumer_that_waits_at_the_end_passes_over_nothing_that_is_appended_after_a_recovery(
    committed: int | None, settings: FetchSettings
) -> None:
    world, _ = with_topic()
    node = leader(world)
    acked(world, produce(node, batch([b"a"])))
    world.run(0.5)
    survivor = others(world, node)[0]
    survivor.crash()
    acked(world, produce(node, batch([b"b", b"c"])))
    world.run(1.0)  # a simulated member that is sent to a dead coordinator waits for its whole session timeout
    deliveries: list[Delivery] = []
    member = SimMember(world, 1, "g", ["t"], deliveries, settings=settings, session_timeout=120.0)
    tp = TopicPartition("t", 0)
    world.run_until(lambda: tp in member.core.cursors, 20.0, "it is not assigned")
    cursor = member.core.cursors[tp]
    if committed is not None:
        cursor.move(Offset(committed))
    world.run_until(lambda: cursor.position == 3, 20.0, "the end is not found")
    for one in others(world, survivor):
        one.crash()
    world.run(1.0)
    survivor.start()
    world.run(3.0)
    member.dead = True  # for a while
    recovered(world, survivor, "t")
    acked(world, produce(survivor, batch([b"d", b"e", b"f"])))
    member.dead = False
    member.pump()
    world.run_until(lambda: b"f" in {one.value for one in deliveries}, 30.0, "it does not read on")
    assert [one.value for one in deliveries][-3:] == [b"d", b"e", b"f"]
