"""Finds nodes that advertise the same address, as behind one load balancer. Clients then cannot reach a given node."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.causes import Diagnosis, diagnosis

_ADVERTISED: Final = ("client_external", "kafka", "kafka_external")
"""The listeners, besides the client port, that send clients to a certain node. AMQP works through any node."""


def address_findings(answers: Iterable[pb.StatusResponse]) -> Iterator[Diagnosis]:
    """Yield a finding for each address that several nodes advertise.

    A node that is down does not count, because its replacement may have taken its address.
    """
    # By address, and then by node id: the name of the setting in which that node advertises it.
    advertisers = defaultdict[str, dict[int, str]](dict)
    live_nodes = (node for answer in answers if answer.state != "removed" for node in answer.nodes if node.up)
    for node in live_nodes:
        # The first setting found for an address is the one reported. "client" is tried last, because in an answer from
        # the external port `node.address` is the external address, for which `client_external_advertised` is to blame.
        listeners = [(name, node.endpoints.get(name, "")) for name in _ADVERTISED]
        for listener, address in (*listeners, ("client", node.address)):
            if address:
                advertisers[address.lower()].setdefault(node.node_id, f"{listener}_advertised")
    for address, settings in sorted(advertisers.items()):
        if len(settings) > 1:
            yield diagnosis(
                "PROBLEM",
                "DUPLICATE_ADDRESS",
                set(settings),
                f"they all advertise {address}, so clients cannot reach the node that leads a partition",
                f"give each node its own host or port in {' and '.join(sorted(set(settings.values())))}; a shared "
                "address works only as the clients' bootstrap address",
            )
