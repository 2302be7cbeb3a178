"""Checks at the start for permissions whose lack would not stop the archiver, but make it unsafe."""

from contextlib import suppress

from quorumlog.aio.coordinator import Coordinator
from quorumlog.aio.queueing.queue_calls import list_queues
from quorumlog.archiver.source import Source
from quorumlog.errors import InvalidRequest, UnknownGroup, UnknownQueue
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import WILDCARD


async def check_may_report(source: Source, group: str) -> None:
    """Raise NotAuthorized unless the user may commit to the archive's group. Without that, nobody would see it die."""
    nothing = pb.CommitOffsetsRequest(group=group)
    coordinator = Coordinator(source.cluster, pb.FindCoordinatorRequest(group=group))
    await coordinator.ask(lambda to, t: to.groups.CommitOffsets(nothing, timeout=t), source.timeout)


async def check_sees_all_readers(source: Source) -> None:
    """Raise NotAuthorized unless the user may describe all queues and groups.

    Lists leave out the others without an error, and trimming would then delete what those have not read.
    Only an ACL on all names covers the name `*`, and a node checks the permission before it looks at the name.
    """
    with suppress(UnknownQueue, InvalidRequest):
        await list_queues(source.cluster, WILDCARD, source.deadline())
    request = pb.DescribeGroupRequest(group=WILDCARD)
    coordinator = Coordinator(source.cluster, pb.FindCoordinatorRequest(group=WILDCARD))
    with suppress(UnknownGroup, InvalidRequest):
        await coordinator.ask(lambda to, t: to.groups.DescribeGroup(request, timeout=t), source.timeout)
