"""The command line as a process, and the answers that doctor gets from nodes."""

import sys

from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.examine import Examination

SECONDS = 60.0
"""How long a test waits for the process."""
PROGRAM = [sys.executable, "-m", "quorumlog"]


def answer(node_id: int, *findings: pb.Finding, cluster: bytes = b"c" * 16, version: str = "1.0") -> pb.StatusResponse:
    """The status that one node of a cluster of three reports."""
    nodes = [pb.NodeInfo(node_id=number, address=f"host-{number}:7070") for number in (1, 2, 3)]
    return pb.StatusResponse(
        feature_level=13,
        node_id=node_id,
        cluster_id=cluster,
        state="member",
        nodes=nodes,
        findings=findings,
        version=version,
    )


def healthy() -> Examination:
    """What doctor has collected when all three nodes answer without findings."""
    return Examination(answers={f"host-{number}:7070": answer(number) for number in (1, 2, 3)})
