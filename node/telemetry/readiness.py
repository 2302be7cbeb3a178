"""Whether a node is ready for clients, and for the restart of the next one."""

from __future__ import annotations

from quorumlog.node.listeners.grpc.health import why_not_serving
from quorumlog.node.listeners.grpc.service import ClientHost
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID


def why_not_ready(host: ClientHost) -> str | None:
    """None for a member that serves, has forgotten nothing, hears a leader of `__cluster`, and has caught up."""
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
    if (missing := broker.catch_up.waits_for) is not None:
        return f"it is catching up, and waits for {missing}: see `quorumlog doctor` if it stays so"
    return None
