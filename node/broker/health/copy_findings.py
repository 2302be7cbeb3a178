"""Health findings about the copying of data to new replicas. Only the leader of `__cluster` has the figures.

A *move* gives a partition replicas on other nodes, to which its data is then copied. The copying to a node is *paused*
while that node is short of disk space.
"""

from collections.abc import Iterator, Sequence
from math import ceil

from quorumlog.common.findings import finding
from quorumlog.common.text import first_few, size
from quorumlog.node.broker.core.cluster.copy_progress import CopyProgress, PartitionCopy
from quorumlog.node.broker.health.placement_findings import WAIT
from quorumlog.node.metadata.placing.copy_space import SMALL_BYTES
from quorumlog.proto import client_pb2 as pb


def copy_findings(progress: CopyProgress, seconds_left: float | None) -> Iterator[pb.Finding]:
    """Report the bytes left, paused moves, and replicas that fit on no node."""
    copies = list(progress.copies.values())
    for node_id in sorted({node_id for copy in copies for node_id in copy.paused_on}):
        paused = [copy for copy in copies if node_id in copy.paused_on]
        report = progress.survey.reports.get(node_id)
        disk = f" ({size(report.free_bytes)} free; copies leave {size(report.floor_bytes)})" if report else ""
        yield finding(
            pb.WARNING,
            "REASSIGNMENT_PAUSED",
            node_id,
            f"short of disk space{disk}, which pauses the copying of {_described(paused)}",
            f"free disk space on node {node_id} or lower its disk_free_bytes_min, and it continues; or "
            f"{_how_to_give_up(paused[0])}",
        )
    # `shortage` is a text with the figures of the roomiest node, and empty unless a new replica fits on none.
    without_room = [copy for copy in copies if copy.shortage]
    if without_room:
        first = without_room[0]
        yield finding(
            pb.WARNING,
            "NO_ROOM_FOR_REPLICA",
            "placement",
            f"no node has the disk space for a new replica of {_described(without_room)}; as for {_name(first)}, "
            f"{first.shortage}",
            "free disk space, grow a disk, lower disk_free_bytes_min or add a node (quorumlog cluster add), and the "
            "copying starts by itself",
        )
    # Nearly empty copies are not worth a finding, and those that lack space are reported above.
    if any(copy.left_bytes > SMALL_BYTES and not copy.lacks_space for copy in copies):
        estimate = "" if seconds_left is None else f", about {ceil(seconds_left / 60)} min at the current rate"
        yield finding(
            pb.INFO, "BYTES_TO_COPY", "placement", f"{size(progress.left_bytes)} left to copy{estimate}", WAIT
        )


def _how_to_give_up(copy: PartitionCopy) -> str:
    """The advice for ending a paused move. It avoids `--cancel` where that would leave too few replicas."""
    partition = copy.partition
    command = f"quorumlog cluster reassign {copy.topic.name} {partition.partition}"
    # `voted` are the replicas that were voters before the move, and `placed` those that it is to have afterwards.
    adds_replica = len(partition.voted) < len(partition.placed)
    if adds_replica:
        return f"choose another node for the new replica: {command} --to NODE_ID,..."
    return f"delete the partial replica: {command} --cancel"


def _name(copy: PartitionCopy) -> str:
    return f"{copy.topic.name} partition {copy.partition.partition}"


def _described(copies: Sequence[PartitionCopy]) -> str:
    first_names = first_few([_name(copy) for copy in copies])  # as in "a, b and 3 more"
    return f"{first_names}, with {size(sum(copy.left_bytes for copy in copies))} left"
