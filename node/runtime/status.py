"""Builds the `Status` response, for a cluster member and for an uninitialized node."""

from collections.abc import Iterator
from typing import Final

from quorumlog.common.findings import finding
from quorumlog.node.bootstrap.init import ClusterBootstrap, wiped_fix
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.core.peers.outbox import Lane
from quorumlog.node.broker.health.findings import findings_of_opening
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.peer.link_quality import quality_findings
from quorumlog.node.peer.links import PeerLink, PeerLinks
from quorumlog.node.runtime.peer_names import name_findings
from quorumlog.node.runtime.usage import process_usage
from quorumlog.node.storage.datadir.opened import NodeState, Opened
from quorumlog.proto import client_pb2

_LEADERLESS: Final = ("MAJORITY_LOST", "NO_LEADER", "NEW_REPLICAS_NO_LEADER")


def member_status(broker: Broker, links: PeerLinks) -> client_pb2.StatusResponse:
    """The status of a cluster member. A link's findings about a peer replace the finding that the peer is silent."""
    told = {link.node_id: tuple(_link_findings(broker, link)) for link in links.all}
    response = broker.parts.reporting.status(speaking=[node_id for node_id, findings in told.items() if findings])
    response.catching_up = broker.parts.catch_up.waits_for is not None
    response.removed_node_ids.extend(broker.parts.removed_nodes.ids())
    if usage := process_usage(sum(link.messages for link in links.all)):
        response.usage.CopyFrom(usage)
    if links.expelled is not None and response.state != "stopping":
        response.state = "removed"
        # No leader speaks to its leftover replicas. The peers' refusals below name the cause.
        kept = [one for one in response.findings if one.code not in _LEADERLESS]
        del response.findings[:]
        response.findings.extend(kept)
    for findings in told.values():
        response.findings.extend(findings)
    response.findings.extend(name_findings(broker, links))
    for link in links.all:
        if broker.liveness.is_alive(link.node_id):
            lag_ms = broker.lag.ms + broker.liveness.peers[link.node_id].lag_ms
            control = link.samples(Lane.CONTROL)
            bulk = link.samples(Lane.BULK)
            response.findings.extend(quality_findings(broker.node_id, link.node_id, control, bulk, lag_ms))
    return response


def _link_findings(broker: Broker, link: PeerLink) -> Iterator[client_pb2.Finding]:
    node_id = broker.node_id
    address = link.node.peer_address
    if link.unreached is not None and link.unreached.of_tls:
        yield finding(
            client_pb2.PROBLEM,
            "PEER_TLS_FAILED",
            link.node_id,
            f"TLS from node {node_id} to {address} fails: {link.unreached.words}",
            "set tls on all nodes, each with its own certificate and the same ca.crt; check their clocks",
        )
    elif link.unreached is not None and broker.liveness.is_alive(link.node_id):
        yield finding(
            client_pb2.WARNING,
            "PEER_ADDRESS_UNREACHABLE",
            link.node_id,
            f"node {node_id} receives its messages, but cannot connect to it at {address}, which it "
            f"advertises: {link.unreached.words}",
            "set its peer_advertised to an address that the other nodes can reach, or check firewalls and routing",
        )
    elif link.stranger is not None:
        yield finding(client_pb2.PROBLEM, "NODE_WIPED", link.node_id, link.stranger, wiped_fix(link.node_id))
    elif link.refusal is not None and link.refusal.final:
        yield finding(
            client_pb2.PROBLEM,
            "PEER_REJECTS_NODE",
            link.node_id,
            f"it rejects node {node_id}: {link.refusal.message}",
            "follow the message, on the node that it names",
        )
    elif link.refusal is not None:
        yield finding(
            client_pb2.WARNING,
            "PEER_UNINITIALIZED",
            link.node_id,
            f"it is uninitialized, and has not accepted the bootstrap record from node {node_id} yet",
            "wait: delivery is retried automatically; if this persists, see the node's log",
        )


def missing_data(config: NodeConfig) -> client_pb2.Finding:
    """The finding of a node that is uninitialized, although its settings name a cluster."""
    return finding(
        client_pb2.PROBLEM,
        "DATA_MISSING",
        config.node_id,
        f"it is uninitialized, although cluster_id is set: {config.data} has no data of cluster {config.cluster_id}",
        "if its volume is missing, stop the node, mount the volume and start again. A running majority readmits it as "
        "wiped within seconds, and then refuses the volume's old data. If the node is new, run "
        "`quorumlog cluster add PEER_ADDRESS` against the cluster",
    )


def waiting_status(opened: Opened, bootstrap: ClusterBootstrap, config: NodeConfig) -> client_pb2.StatusResponse:
    """The state of a node that belongs to no cluster."""
    identity = opened.identity
    response = client_pb2.StatusResponse(node_id=identity.node_id, incarnation=identity.incarnation, state="waiting")
    response.findings.extend(findings_of_opening(opened, identity.node_id))
    severity = client_pb2.INFO
    code = "NODE_UNINITIALIZED"
    message = "it belongs to no cluster yet"
    if bootstrap.wiped is not None:
        severity = client_pb2.PROBLEM
        code = "NODE_WIPED"
        message = bootstrap.wiped
        fix = wiped_fix(identity.node_id)
    elif opened.state is NodeState.WIPED:
        severity = client_pb2.PROBLEM
        code = "NODE_WIPED"
        fix = wiped_fix(identity.node_id)
        message = "it belongs to no cluster any more: it restarted as a new incarnation"
    elif config.cluster_id:
        response.findings.append(missing_data(config))
        return response
    elif bootstrap.greeted_by:
        hello = bootstrap.greeted_by[min(bootstrap.greeted_by)]
        message += f", but node {hello.node_id} of cluster {hello.cluster_id.hex()} lists it as a member"
        fix = "wait: it is about to receive the bootstrap record; if this persists, see that node's log"
    else:
        fix = (
            "create a cluster with `quorumlog cluster init`, or run `quorumlog cluster add PEER_ADDRESS` against an "
            "existing one"
        )
    response.findings.append(finding(severity, code, identity.node_id, message, fix))
    return response
