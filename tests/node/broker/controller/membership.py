"""Waits for nodes to join and for replicas to move."""

from tests.harness.cluster import Cluster
from tests.harness.node import NodeProcess
from tests.harness.waiting import until

MOVE_SECONDS = 90.0


def until_settled(cluster: Cluster) -> None:
    """Wait until every partition is where it shall be, with as many replicas as wanted."""

    def settled() -> bool:
        status = cluster.leader_process("__cluster").status()
        return status is not None and not status.moving

    until(settled, "every partition is where it shall be", seconds=MOVE_SECONDS)


def until_member(node: NodeProcess) -> None:
    def member() -> bool:
        status = node.status()
        return status is not None and status.state == "member" and len(status.nodes) > 0

    until(member, f"node {node.node_id} is a member")
