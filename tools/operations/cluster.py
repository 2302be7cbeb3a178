"""Leaders and nodes."""

from collections.abc import Set as AbstractSet
from typing import NamedTuple

from quorumlog.aio.client import Client
from quorumlog.common.findings import nodes_named
from quorumlog.descriptions import MovingPartition
from quorumlog.tools.operations.action import Guard, Result


class MoveState(NamedTuple):
    """How a partition's move stands."""

    text: str
    is_blocked: bool
    """Whether it goes on only after an operator has acted."""


def move_state(move: MovingPartition, *, staying: AbstractSet[int], silent: AbstractSet[int]) -> MoveState:
    """`staying` are the members that are not drained, and `silent` those that do not answer."""
    if move.paused_on:
        return MoveState(f"paused for disk space on {nodes_named(move.paused_on)}", is_blocked=True)
    if not move.settled:
        missing = silent & set(move.replicas)
    elif len(staying) < move.replicas_wanted:
        return MoveState(f"needs {move.replicas_wanted} nodes, has {len(staying)}", is_blocked=True)
    else:
        missing = staying & silent if len(staying - silent) < move.replicas_wanted else set()
    if missing:
        return MoveState(f"waits for {nodes_named(sorted(missing))}", is_blocked=True)
    return MoveState("queued" if move.settled else "moving", is_blocked=False)  # replicas move a few at a time


async def transfer_leadership(
    client: Client, guard: Guard, topic: str, partition: int, node_id: int, *, temporary: bool = False
) -> Result[bool]:
    """Make another replica the leader. The value says whether it stays so, and a note for how long."""
    stays = await client.cluster.transfer(
        topic, partition, node_id, temporary=temporary, validate_only=guard.dry_run, timeout=guard.timeout
    )
    outlook = (
        f"Node {node_id} stays the leader until the partition is transferred or reassigned again, "
        "except while it is down or much slower than another."
    )
    return Result(stays, notes=[] if temporary else [outlook])
