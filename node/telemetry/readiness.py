"""Whether a node is ready for clients. Not whether it has caught up: only the leaders of its replicas know that."""

from __future__ import annotations

from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.rpc.health import why_not_serving
from quorumlog.node.rpc.service import ClientHost


def why_not_ready(host: ClientHost) -> str | None:
    """None for a member that serves, has forgotten nothing, and hears a leader of `__cluster`."""
    if (reason := why_not_serving(host)) is not None:
        return reason
    broker = host.broker
    assert broker is not None, "it serves"
    if (state := broker.reporting.state()) != "member":
        return f"its state is `{state}`: see `quorumlog doctor` if it stays so"
    # By its own replica: the coordination plane may name a leader that has long lost its majority.
    leader_id = broker.multi.replicas[CLUSTER_GROUP_ID].raft.leader_id
    if not broker.catalogue.cluster_id or not (leader_id == host.node_id or broker.liveness.is_alive(leader_id)):
        return "it hears no leader of __cluster: start the nodes that are down, or see `quorumlog doctor`"
    return None
