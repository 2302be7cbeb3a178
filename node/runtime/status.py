"""Builds the `Status` response, for a cluster member and for an uninitialized node."""

from __future__ import annotations

from collections.abc import Iterator

from quorumlog.node.bootstrap.init import ClusterBootstrap, wiped_fix
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.health.findings import findings_of_opening
from quorumlog.node.peer.links import PeerLink, PeerLinks
from quorumlog.node.storage.datadir.opened import NodeState, Opened
from quorumlog.proto import client_pb2


def member_status(broker: Broker, links: PeerLinks) -> client_pb2.StatusResponse:
    """The state of a member. What a peer says for itself stands instead of the guess that it is silent."""
    told = {link.node_id: tuple(_link_findings(broker, link)) for link in links.all}
    response = broker.reporting.status(speaking=[node_id for node_id, findings in told.items() if findings])
    response.catching_up = broker.catch_up.waits_for is not None
    if links.expelled is not None and response.state != "stopping":
        response.state = "removed"
    for findings in told.values():
        response.findings.extend(findings)
    return response


def _link_findings(broker: Broker, link: PeerLink) -> Iterator[client_pb2.Finding]:
    node_id, subject, address = broker.node_id, f"node {link.node_id}", link.node.peer_address
    if link.unreached is not None and link.unreached.of_tls:
        yield client_pb2.Finding(
            severity=client_pb2.PROBLEM,
            subject=subject,
            message=f"TLS from node {node_id} to {address} fails: {link.unreached.words}",
            fix="give all nodes the setting tls, each its own certificate, and the same ca.crt; check their clocks",
        )
    elif link.unreached is not None and broker.liveness.is_alive(link.node_id):
        yield client_pb2.Finding(
            severity=client_pb2.WARNING,
            subject=subject,
            message=f"node {node_id} hears it, but does not reach it at {address}, which it advertises: "
            f"{link.unreached.words}",
            fix="set its peer_advertised to an address at which the other nodes reach it, or open the way there",
        )
    elif link.stranger is not None:
        yield client_pb2.Finding(
            severity=client_pb2.PROBLEM, subject=subject, message=link.stranger, fix=wiped_fix(link.node_id)
        )
    elif link.refusal is not None and link.refusal.final:
        yield client_pb2.Finding(
            severity=client_pb2.PROBLEM,
            subject=subject,
            message=f"it turns node {node_id} away: {link.refusal.message}",
            fix="do what the message says, on the node that it blames",
        )
    elif link.refusal is not None:
        yield client_pb2.Finding(
            severity=client_pb2.WARNING,
            subject=subject,
            message=f"it waits, and has not taken the founding record from node {node_id} yet",
            fix="nothing at first: it is handed the record again and again; if it stays so, see the log of the node",
        )


def waiting_status(opened: Opened, bootstrap: ClusterBootstrap) -> client_pb2.StatusResponse:
    """The state of a node that belongs to no cluster."""
    identity = opened.identity
    response = client_pb2.StatusResponse(node_id=identity.node_id, incarnation=identity.incarnation, state="waiting")
    subject = f"node {identity.node_id}"
    response.findings.extend(findings_of_opening(opened, subject))
    severity, fix = client_pb2.INFO, ""
    message = "it belongs to no cluster and waits"
    if bootstrap.wiped is not None:
        severity, message, fix = client_pb2.PROBLEM, bootstrap.wiped, wiped_fix(identity.node_id)
    elif opened.state is NodeState.WIPED:
        severity, fix = client_pb2.PROBLEM, wiped_fix(identity.node_id)
        message = "it belongs to no cluster any more and waits: it was another incarnation before this start"
    elif bootstrap.greeted_by:
        hello = bootstrap.greeted_by[min(bootstrap.greeted_by)]
        message += f", but node {hello.node_id} of cluster {hello.cluster_id.hex()} takes it for one of its own"
        fix = "nothing at first: it is about to be handed the founding record; if it stays so, see the log of that node"
    else:
        fix = (
            "found a cluster with `quorumlog cluster init`, if there is none; have it added to one that there is with "
            "`quorumlog cluster add PEER_ADDRESS`, asked of that cluster"
        )
    response.findings.add(severity=severity, subject=subject, message=message, fix=fix)
    return response
