"""Checks the permission whose lack would not stop the archiver, but make it unsafe."""

from quorumlog.aio.coordinator import Coordinator
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.archiver.source import Source


async def check_may_report(source: Source, group: str) -> None:
    """Raise NotAuthorized unless the user may commit to the archive's consumer group.

    Nodes notice a dead archiver only because its commits stop. An empty commit tests the permission.
    """
    nothing = pb.CommitOffsetsRequest(group=group)
    coordinator = Coordinator(source.cluster, pb.FindCoordinatorRequest(group=group))
    await coordinator.ask(lambda node, seconds: node.groups.CommitOffsets(nothing, timeout=seconds), source.timeout)
