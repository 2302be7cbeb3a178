"""Nodes that trust different CAs. Their open connections keep working, which hides the fault until a restart."""

from collections.abc import Iterable, Iterator

from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.causes import Diagnosis, diagnosis


def trust_findings(answers: Iterable[pb.StatusResponse]) -> Iterator[Diagnosis]:
    nodes = {one.node_id: one.peer_trust for one in answers if one.HasField("peer_trust")}
    for node_id in sorted(nodes):
        trusted = set(nodes[node_id].trusted)
        if rejected := [peer for peer, one in nodes.items() if trusted.isdisjoint(one.issuers)]:
            message = f"its ca.crt lacks the CA of node {min(rejected)}'s certificate, so they may fail to reconnect"
            fix = "before any restart, give all nodes the same ca.crt, with the CAs of all their certificates"
            yield diagnosis("PROBLEM", "PEER_CA_UNTRUSTED", node_id, message, fix)
        elif others := [peer for peer, one in nodes.items() if not trusted.issuperset(one.trusted)]:
            other = f"node {min(others)}"
            fix = f"if that CA is new, add it to this node's ca.crt; if it is being retired, remove it from {other}'s"
            yield diagnosis(
                "WARNING", "TRUSTED_CAS_DIFFER", node_id, f"it does not trust a CA that {other} trusts", fix
            )
