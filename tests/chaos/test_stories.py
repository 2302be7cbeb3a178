"""Stories of operators: a cluster gets out of some that are known, and one that it does not get out of is told."""

import pytest

from quorumlog.chaos.sim.cluster.failures import Verdict
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.disaster.rescue import Rescue
from quorumlog.chaos.sim.stories import Story, main, play
from tests.simulation.helpers.moving import decider, drain, group_of, settled

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seed", [11, 23, 30, 33])
def test_a_cluster_gets_out_of_it(seed: int) -> None:
    story, error = play(seed)
    assert error is None
    assert story.world.counts["recoveries"] >= 3, "another seed is of more use here"


def test_the_operator_ends_the_drain_of_the_only_node_that_can_take_a_lost_partition() -> None:
    story = Story(0, strokes=())  # of four nodes
    world = story.world
    world.found()
    create_topic(world, "t", 1, replicas=1)
    settled(world)
    (lost,) = group_of(world).replicas
    first_other = min(world.nodes.keys() - {lost})
    drain(world, first_other)
    settled(world)
    world.nodes[lost].crash()
    deciding = decider(world).broker
    assert deciding is not None
    Rescue(story.field, story.recoveries)._place_lost(deciding)
    world.run(1.0)
    assert not deciding.catalogue.draining
    assert group_of(world).replicas == (first_other,)


@pytest.mark.sweep(quick=0)
def test_a_reader_that_is_not_told_where_the_logs_part_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.node.broker.fetch.partition_reader._divergence", lambda *_, **__: None)
    seeds = range(25, 46)  # the first one finds it, until a change deals the cards anew
    assert any("passed over" in str(play(seed)[1]) for seed in seeds)


@pytest.mark.sweep(quick=0)
def test_what_a_cluster_does_not_get_out_of_is_told_and_made_shorter(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("quorumlog.chaos.sim.disaster.rescue.HEALING_SECONDS", 1.0)
    monkeypatch.setattr(Rescue, "_wrong", lambda self: "nothing is well")
    assert main(["--seed", "36", "--shrink"]) == Verdict.LIVENESS
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "seeds 36 to 36"
    assert lines[1].startswith("0 of 30 operations are enough"), "this needs none"
    assert "liveness: seed 36: nothing is well, whatever an operator does" in lines
    assert "again: python -m quorumlog.chaos.sim.stories --seed 36" in lines
    assert lines[-1] == "seeds 36 to 36 and the verdict is LIVENESS"
