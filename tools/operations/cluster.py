"""Leaders and nodes."""

from quorumlog.aio.client import Client
from quorumlog.tools.operations.action import Guard, Result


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
