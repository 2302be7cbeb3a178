"""The calls about groups that need no session: committed offsets, lists, descriptions, deletion."""

from collections.abc import Callable, Iterable

from quorumlog.node.groups.commits import forget_command, prepare_commit, stored_partitions
from quorumlog.node.groups.freshness import CatchUp
from quorumlog.node.groups.queries import describe_group, describe_members, fetch_offsets, list_groups
from quorumlog.node.groups.requests import refuse_group_name, refuse_size
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.groups.state import GroupsState, Result, unknown_group
from quorumlog.node.groups.targets import unheard_of
from quorumlog.node.groups.topics import TopicDirectory, TopicPartition, resolve
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.errors import make_error

Propose = Callable[[internal_pb2.GroupCommand, Callable[[Result], None]], None]
"""Puts a command into the group's log. The callback gets what `apply` returned, or an Error when leadership was lost on
the way (then the command may still be applied). Callbacks come in log order and may come before the call returns."""


class UnaryCalls:
    """The part of a coordinator that answers single requests. Every `reply` is called exactly once.

    `fetch_offsets`, `list_groups` and `describe_group` read the applied state at once: their caller confirms the
    leadership with a read-index first.
    """

    def __init__(
        self,
        *,
        state: GroupsState,
        propose: Propose,
        topics: TopicDirectory,
        settings: GroupSettings,
        wall_ms: Callable[[], int],
        catch_up: CatchUp,
    ) -> None:
        self.state = state
        self._propose_raw = propose
        self._topics = topics
        self._settings = settings
        self._wall_ms = wall_ms
        self._catch_up = catch_up
        self._leading = False

    @property
    def is_leading(self) -> bool:
        """Whether this coordinator answers for its groups."""
        return self._leading

    def commit_offsets(
        self, request: pb.CommitOffsetsRequest, reply: Callable[[pb.CommitOffsetsResponse], None]
    ) -> None:
        """Commit without a session. Unless a transaction names a member, the group must be empty, or is created."""
        refusal = self._refuse(request.group) or refuse_size("commit", len(request.offsets), self._settings)
        if refusal is not None:
            reply(pb.CommitOffsetsResponse(error=refusal))
            return
        self._hear_of(
            [resolve(self._topics, wanted.partition) for wanted in request.offsets],
            lambda: self._commit_offsets(request, reply),
            lambda behind: reply(pb.CommitOffsetsResponse(error=behind)),
        )

    def _commit_offsets(
        self,
        request: pb.CommitOffsetsRequest,
        reply: Callable[[pb.CommitOffsetsResponse], None],
        mirrored: bool = False,
    ) -> None:
        prepared = prepare_commit(request.offsets, self._topics, self._settings)
        transaction = request.transaction if request.HasField("transaction") else None
        member = ("", 0) if transaction is None else (request.member_id, request.member_epoch)
        command = prepared.command(*member, self._wall_ms())

        def answer(result: Result | None) -> None:
            error = result if isinstance(result, pb.Error) else None
            reply(pb.CommitOffsetsResponse(error=error, results=prepared.answer(result)))

        if command is None:
            answer(None)
        else:
            accepted = zip(prepared.wanted, prepared.checked, strict=True)
            wanted = [one for one, checked in accepted if isinstance(checked, TopicPartition)]
            for offset, one in zip(command.offsets, wanted, strict=True):
                offset.mirrored = mirrored
                offset.is_start = one.is_start and transaction is None
            proposal = internal_pb2.GroupCommand(group=request.group, commit_offsets=command, transaction=transaction)
            is_copy = mirrored or request.is_restore
            proposal.notes_use = transaction is None and (request.is_kept or not is_copy)
            self._propose_raw(proposal, answer)

    def mirror_offsets(
        self, request: pb.CommitOffsetsRequest, reply: Callable[[pb.CommitOffsetsResponse], None]
    ) -> None:
        """Store commits of another cluster. The group may have members, who have moved here with other topics."""
        refusal = refuse_size("commit", len(request.offsets), self._settings)
        if refusal is not None or not self._leading:
            reply(pb.CommitOffsetsResponse(error=refusal or not_coordinator(request.group)))
        else:
            self._commit_offsets(request, reply, mirrored=True)

    def fetch_offsets(self, request: pb.FetchOffsetsRequest, reply: Callable[[pb.FetchOffsetsResponse], None]) -> None:
        """Answer the committed offsets of a group."""
        # Each may be answered with kilobytes of metadata, however often it is named.
        too_many = refuse_size("offset fetch", len(request.partitions), self._settings)
        refusal = self._refuse(request.group) or too_many
        if refusal is not None:
            reply(pb.FetchOffsetsResponse(error=refusal))
            return
        self._hear_of(
            [resolve(self._topics, wanted) for wanted in request.partitions] or self._partitions_of(request.group),
            lambda: reply(fetch_offsets(self.state, request, self._topics, self._wall_ms())),
            lambda behind: reply(pb.FetchOffsetsResponse(error=behind)),
        )

    def list_groups(self, request: pb.ListGroupsRequest, reply: Callable[[pb.ListGroupsResponse], None]) -> None:
        """Answer the groups that are coordinated here."""
        if self._leading:
            reply(list_groups(self.state))
        else:
            reply(pb.ListGroupsResponse(error=not_coordinator("")))

    def describe_group(
        self, request: pb.DescribeGroupRequest, reply: Callable[[pb.DescribeGroupResponse], None]
    ) -> None:
        """Answer with a group's full description, or UNKNOWN_GROUP."""
        refusal = self._refuse(request.group)
        if refusal is not None:
            reply(pb.DescribeGroupResponse(error=refusal))
            return
        self._hear_of(
            self._partitions_of(request.group),
            lambda: reply(describe_group(self.state, request, self._topics, self._wall_ms())),
            lambda behind: reply(pb.DescribeGroupResponse(error=behind)),
        )

    def delete_group(self, request: pb.DeleteGroupRequest, reply: Callable[[pb.DeleteGroupResponse], None]) -> None:
        """Delete a group with its committed offsets: GROUP_NOT_EMPTY while it has members."""
        refusal = self._refuse(request.group)
        if refusal is not None:
            reply(pb.DeleteGroupResponse(error=refusal))
            return
        command = internal_pb2.GroupCommand(group=request.group, delete_group=internal_pb2.DeleteGroup())
        self._propose_raw(
            command,
            lambda result: reply(pb.DeleteGroupResponse(error=result if isinstance(result, pb.Error) else None)),
        )

    def delete_offsets(self, request: pb.DeleteOffsetsRequest, done: Callable[[pb.Error | None], None]) -> None:
        """Forget a group's commits and starts in one topic. Its members may go on with other topics."""
        group = self.state.groups.get(request.group)
        if group is None:
            done(self._refuse(request.group) or unknown_group(request.group))
            return
        topic = self._topics.by_name(request.topic)
        committed = [one for one in stored_partitions(group) if topic is not None and one.topic_id == topic.topic_id]
        if any(request.topic in member.topics for member in describe_members(group, self._topics)):
            message = f"group {group.name!r} has members that subscribe to topic {request.topic!r}"
            done(make_error(pb.GROUP_NOT_EMPTY, message, hint="stop them first"))
        elif not committed:
            done(no_position(group.name, request.topic))
        else:
            command = internal_pb2.GroupCommand(group=group.name, commit_offsets=forget_command(committed))
            self._propose_raw(command, lambda result: done(result if isinstance(result, pb.Error) else None))

    def store_starts(self, name: str, starts: internal_pb2.StoreStarts, done: Callable[[bool], None]) -> None:
        """Add to a group's topics and starts. `done` is told whether that has worked."""
        command = internal_pb2.GroupCommand(group=name, store_starts=starts)
        self._propose_raw(command, lambda result: done(not isinstance(result, pb.Error)))

    def _partitions_of(self, name: str) -> set[TopicPartition]:
        group = self.state.groups.get(name)
        return {*stored_partitions(group), *group.owners} if group is not None else set()

    def _hear_of(
        self,
        partitions: Iterable[TopicPartition | None],
        go_on: Callable[[], None],
        fail: Callable[[pb.Error], None],
    ) -> None:
        """Continue once each topic is known, or certain not to exist. Fail if the metadata cannot catch up. None stands
        for a topic whose name is unknown.
        """

        def answer(up_to_date: bool) -> None:
            if up_to_date:
                go_on()
            else:
                behind = (
                    "some of the topics are not in this node's metadata, which may be stale and cannot be refreshed now"
                )
                fail(make_error(pb.NOT_YET_AVAILABLE, behind))

        if all(partition is not None and not unheard_of((partition,), self._topics) for partition in partitions):
            go_on()
        else:
            self._catch_up(answer)

    def _refuse(self, group: str) -> pb.Error | None:
        # Kafka clients may create groups under any name.
        invalid = None if group in self.state.groups else refuse_group_name(group)
        return invalid or (None if self._leading else not_coordinator(group))


def no_position(group: str, topic: str) -> pb.Error:
    """Return the error for deleting offsets that are not there."""
    message = f"group {group!r} has no position in topic {topic!r}"
    return make_error(pb.UNKNOWN_GROUP, message, hint="see its topics with quorumlog group describe")


def not_coordinator(group: str) -> pb.Error:
    """Return the error for asking a node that does not lead the group's partition of `__groups`."""
    what = f"group {group!r}" if group else "these groups"
    return make_error(pb.NOT_COORDINATOR, f"this node does not coordinate {what}")
