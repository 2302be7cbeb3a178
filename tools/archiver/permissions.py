"""Checks for permissions whose lack would not stop the archiver, but make it unsafe."""

from contextlib import suppress

from quorumlog.aio.coordinator import Coordinator, find_coordinator
from quorumlog.aio.queueing.queue_calls import list_queues
from quorumlog.errors import InvalidRequest, NotAuthorized, UnknownQueue
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import WILDCARD
from quorumlog.tools.archiver.source import Source


async def check_may_report(source: Source, group: str) -> None:
    """Raise NotAuthorized unless the user may commit to the archive's consumer group.

    Nodes notice a dead archiver only because its commits stop. An empty commit tests the permission.
    """
    nothing = pb.CommitOffsetsRequest(group=group)
    coordinator = Coordinator(source.cluster, pb.FindCoordinatorRequest(group=group))
    await coordinator.ask(lambda node, seconds: node.groups.CommitOffsets(nothing, timeout=seconds), source.timeout)


async def check_sees_all_readers(source: Source) -> None:
    """Raise NotAuthorized unless the user may describe all queues and groups.

    Lists silently omit what the user may not describe, so trimming would delete records that those readers need.
    The test is to describe the name `*`, which takes an ACL on all names, and no deny on any. A node checks the
    permission first, so "unknown" or "invalid" means that the user has it.
    """
    try:
        with suppress(UnknownQueue, InvalidRequest):
            await list_queues(source.cluster, WILDCARD, source.deadline())
        await find_coordinator(source.cluster, WILDCARD, source.timeout)
    except NotAuthorized as error:
        message = f"--local must see all groups and queues to keep their unread records, but {error.message}"
        raise NotAuthorized(message, hint=error.hint, code=error.code) from None
