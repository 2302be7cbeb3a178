"""The warning about topics with two replicas, which nodes and the command line give in the same words."""

import shlex
from collections.abc import Sequence
from typing import Final

from quorumlog.common.findings import finding
from quorumlog.proto import client_pb2 as pb

TOPICS_NAMED_MAX: Final = 100


def topics_named(topics: Sequence[str]) -> str:
    """Return `topic a` or `topics a, b`. Only a very long list is cut."""
    more = len(topics) - TOPICS_NAMED_MAX
    names = ", ".join(topics[:TOPICS_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
    return f"topic{'s' if len(topics) > 1 else ''} {names}"


def two_replicas_finding(topics: Sequence[str], *, has_third_node: bool = True) -> pb.Finding:
    """Return the warning for these topics, with the one command that gives them all a third replica."""
    command = "quorumlog cluster reassign --third-replica"
    if len(topics) == 1:
        separator = " --" if topics[0].startswith("-") else ""  # or the name would be taken for an option
        command += f"{separator} {shlex.quote(topics[0])}"
    prerequisite = "" if has_third_node else "add a node (quorumlog cluster add), then "
    return finding(
        pb.WARNING,
        "TWO_REPLICAS",
        "replication",
        f"two replicas in {topics_named(topics)}: a majority is both, so a partition stops when either of its nodes "
        "does, twice as often as with one replica",
        f"{prerequisite}add a third: {command}",
    )
