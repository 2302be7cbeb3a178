"""Nodes that advertise the same address, as behind one load balancer. Clients then cannot choose a leader."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from quorumlog.diagnosis.causes import Diagnosis, diagnosis
from quorumlog.proto import client_pb2 as pb

_ADVERTISED: Final = ("client_external", "kafka", "kafka_external")
"""The listeners, besides the client port, that send clients to a certain node. AMQP works through any node."""


def address_findings(answers: Iterable[pb.StatusResponse]) -> Iterator[Diagnosis]:
    """A node that is down does not count, because its replacement may have taken its address."""
    users = defaultdict[str, dict[int, str]](dict)
    for node in (node for answer in answers if answer.state != "removed" for node in answer.nodes if node.up):
        # The external port gives a node's external address as its `address`, so that comes last.
        listeners = [(name, node.endpoints.get(name, "")) for name in _ADVERTISED]
        for listener, address in (*listeners, ("client", node.address)):
            if address:
                users[address.lower()].setdefault(node.node_id, f"{listener}_advertised")
    for address, settings in sorted(users.items()):
        if len(settings) > 1:
            yield diagnosis(
                "PROBLEM",
                "DUPLICATE_ADDRESS",
                set(settings),
                f"they all advertise {address}, so clients cannot reach the node that leads a partition",
                f"give each node its own host or port in {' and '.join(sorted(set(settings.values())))}; a shared "
                "address works only as the clients' bootstrap address",
            )
