"""Readers whose position is of what a recovery has given up pass over nothing that the partition goes on with."""

from __future__ import annotations

import pytest

from quorumlog.proto import client_pb2 as pb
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
from tests.simulation.test_recovering import recovered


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
