"""Builds health findings. Programs read a finding's code and node ids; its sentences are for people."""

from collections.abc import Collection
from typing import Final

from quorumlog.proto import client_pb2 as pb

About = int | Collection[int] | str
"""A node id, several node ids, or the name of something else, such as `queue jobs[0]`."""

PEER_UNREACHABLE: Final = "PEER_UNREACHABLE"
"""One node does not hear another, and no Raft group has lost its majority because of it."""

BACKLOG_SECONDS: Final = 3.0
"""How long a backlog must stand still to be stuck. A consumer commits within a second, and an election is short too."""

KAFKA_BACKLOG_SECONDS: Final = 7.0
"""Kafka clients commit every 5 s by default."""


def finding(severity: pb.Severity.ValueType, code: str, about: About, message: str, fix: str) -> pb.Finding:
    """`code` names the cause, as in `DISK_FULL`. Users' scripts match on it, so a released code never changes."""
    if isinstance(about, str):
        return pb.Finding(severity=severity, code=code, subject=about, message=message, fix=fix)
    ids = [about] if isinstance(about, int) else sorted(about)
    return pb.Finding(severity=severity, code=code, subject=nodes_named(ids), node_ids=ids, message=message, fix=fix)


def nodes_named(node_ids: Collection[int]) -> str:
    """Return `node 3` or `nodes 2, 3`."""
    return f"node{'s' if len(node_ids) > 1 else ''} {', '.join(map(str, sorted(node_ids)))}"
