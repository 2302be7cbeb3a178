"""Asks a simulated cluster what a call would destroy."""

from quorumlog.node.api.activity.losses import preview_loss
from quorumlog.tools.operations.previews import Preview
from tests.simulation.consumers import CALLER
from tests.simulation.scenes import answer, leader, others


def preview(world, request, node=None):
    """The rows that count, as {(kind, name): count}. A node that does not lead the partition is asked."""
    node = node or others(world, leader(world))[0]
    replies = []
    node.enter(lambda: preview_loss(node.api, CALLER, request, replies.append))
    while not replies:
        world.run(0.1)
    assert not answer(world, replies).error.code, replies
    rows = Preview(request, replies[0].losses).to_json()["losses"]
    return {(row["kind"], row["name"]): row["count"] for row in rows}
