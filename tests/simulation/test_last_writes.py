"""A disk that drops what it had just synced: who notices, and the one case in which nobody can."""

import pytest

from quorumlog.node.storage.datadir.watermark import WATERMARK_NAME
from tests.simulation.scenes import acked, batch, leader, others, produce, values_on, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("noted", "witnessed", "kept"),
    [
        pytest.param(True, False, True, id="the watermark tells"),
        pytest.param(False, True, True, id="a peer tells"),
        pytest.param(False, False, False, id="the power took the note, and the only other copy is away"),
    ],
)
def test_a_record_on_two_disks_of_which_one_drops_it(noted: bool, witnessed: bool, kept: bool) -> None:
    world, _ = with_topic(1)
    first = leader(world)
    liar, third = others(world, first)
    world.run(0.5)
    third.crash()
    past, marks = liar.storage.copy(), liar.files.read(WATERMARK_NAME)
    acked(world, produce(first, batch([b"a"])))
    if noted:
        marks = liar.files.read(WATERMARK_NAME)
    liar.crash()
    liar.go_back(past)
    liar.files.replace(WATERMARK_NAME, marks or b"")
    if not witnessed:
        first.crash()
    liar.start()
    third.start()
    world.run(5.0)
    if not witnessed:
        first.start()
        world.run(5.0)
    assert values_on(world, leader(world)) == ([b"a"] if kept else [])
