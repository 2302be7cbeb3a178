"""A leader reads old entries for a follower in a thread, and goes on meanwhile."""

from unittest.mock import Mock

import pytest

from quorumlog.node.replica import core_log
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.node.storage.log import view
from tests.simulation.scenes import acked, batch, isolate, leader, others, produce, replica_of, values_on, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

VALUES = [b"%d" % number for number in range(20)]


@pytest.fixture
def scene():
    """A follower has just come back, and lacks entries that its leader has on disk only."""
    world, _ = with_topic()
    node = leader(world)
    isolate(world, behind := others(world, node)[0])
    for value in VALUES:
        acked(world, produce(node, batch([value])))
    world.run(0.5)
    replica_of(node).log.drop_tail()
    world.heal()
    return world, node, behind


@pytest.mark.main_path
def test_writes_go_on_while_the_read_hangs_and_the_event_loop_reads_nothing(scene, monkeypatch):
    world, node, behind = scene
    monkeypatch.setattr(view, "read_entries", on_loop := Mock(wraps=view.read_entries))
    monkeypatch.setattr(core_log, "read_entries", in_thread := Mock(wraps=core_log.read_entries))
    with monkeypatch.context() as hanging:
        hanging.setattr(node.broker.multi.readers.applied, "_submit", held := Mock())
        world.run_until(lambda: held.called, 10, "no read begins")
        world.run(2)
        acked(world, produce(node, batch([b"new"])))
    assert replica_of(behind).high_watermark == 0
    node.broker.multi.readers.applied._submit(*held.call_args.args)
    world.run_until(lambda: replica_of(behind).high_watermark == 21, 10, "the follower stays behind")
    assert values_on(world, behind) == [*VALUES, b"new"]
    assert (on_loop.call_count, in_thread.call_count) == (0, 1)


def test_damage_that_the_thread_meets_is_repaired(scene):
    world, node, behind = scene
    node.storage.corrupt(Family.LOG, [log_key(replica_of(node).group_id, 10)])
    world.run_until(lambda: replica_of(behind).high_watermark == 20, 20, "the follower stays behind")
    world.run_until(lambda: not replica_of(node).log.has_damage, 20, "the entry stays damaged")
    assert values_on(world, behind) == values_on(world, node) == VALUES
