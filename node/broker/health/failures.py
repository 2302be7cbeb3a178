"""Findings about what unexpected exceptions have stopped on this node."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from quorumlog.common.findings import finding
from quorumlog.common.text import first_few
from quorumlog.node.broker.core.supervisor import Supervisor
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb

FIX: Final = (
    "this is a bug: report the traceback in the node's log, and restart the nodes on a version without it; "
    "a queue or topic that you can do without may be deleted instead"
)


def failure_findings(node_id: int, supervisor: Supervisor) -> Iterator[pb.Finding]:
    """One for the stopped replicas, and one for each failed part, on however many partitions."""
    if stopped := sorted(f"{_name(one)} ({one.stopped})" for one in supervisor.replicas.values() if one.failed):
        message = f"an internal error has stopped its replica of {first_few(stopped)}; the stored records are kept"
        yield finding(pb.PROBLEM, "REPLICA_FAILED", node_id, message, FIX)
    places: dict[tuple[str, str], list[str]] = defaultdict(list)
    for (name, replica), failure in supervisor.failures.items():
        places[name, failure.error] += [] if replica is None else [_name(replica)]
    for (name, error), partitions in sorted(places.items()):
        where = f" on {first_few(sorted(partitions))}" if partitions else ""
        message = f"{name} failed with an unexpected {error}{where}; the node keeps retrying"
        yield finding(pb.PROBLEM, "PART_FAILED", node_id, message, FIX)


def _name(replica: Replica) -> str:
    return f"{replica.descriptor.topic} partition {replica.descriptor.partition}"
