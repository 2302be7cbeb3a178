"""Consumer groups on a node: one coordinator for each partition of `__groups` that it leads."""

import random
from collections.abc import Callable, Iterable
from functools import partial
from typing import override

from quorumlog.node.broker.core.cluster.counts import refuse_new_key
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.leader_calls import UNKNOWN_GROUP
from quorumlog.node.broker.core.service import Service
from quorumlog.node.groups.group import Group
from quorumlog.node.groups.kafka.coordinator import KafkaCoordinator
from quorumlog.node.groups.queries import add_commits
from quorumlog.node.groups.session import MemberSession
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.groups.state import Result as GroupResult
from quorumlog.node.groups.throw_away import continues
from quorumlog.node.groups.topics import TopicView
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.configs import MESSAGE_BYTES_MAX
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.topics import GROUPS_TOPIC, Partition, Topic
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.replica.replica import CommittedEntry, Replica
from quorumlog.node.util.tasks import gather
from quorumlog.proto import client_pb2, internal_pb2
from quorumlog.proto.errors import make_error
from quorumlog.proto.murmur2 import partition_for_key
from quorumlog.raft import EntryKind

_CHANGE_MEMBERS = ("add_member", "set_classic", "remove_members")
_REBALANCE = (*_CHANGE_MEMBERS, "set_target", "release_partitions", "convert_classic", "revert_to_classic")
_CREATE_GROUPS = ("add_member", "set_classic", "ensure_empty_share_group", "commit_offsets", "kafka_commit")


class CatalogueTopics:
    """The cluster metadata as consumer groups see it: user topics only."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue

    def by_name(self, name: str) -> TopicView | None:
        """The topic of this name, if consumers may read it."""
        return _view(self._catalogue.topic(name))

    def by_id(self, topic_id: bytes) -> TopicView | None:
        """The topic of this id, if consumers may read it."""
        return _view(self._catalogue.topic_by_id(topic_id))

    def names(self) -> Iterable[str]:
        """The topics that a pattern may match. Kafka has no implicit dead-letter queues."""
        unlisted = self._catalogue.letter_sources
        return (name for name, topic in self._catalogue.topics.items() if not topic.internal and name not in unlisted)


def _view(topic: Topic | None) -> TopicView | None:
    if topic is None or topic.internal:
        return None
    return TopicView(topic.name, topic.topic_id, len(topic.partitions))


class MemberStream:
    """A member's stream, on its way to the coordinator of the group that its first message names."""

    def __init__(self, send: Callable[[client_pb2.GroupResponse], None], close: Callable[[], None]) -> None:
        self.send = send
        self.close = close
        self.coordinator: KafkaCoordinator | None = None
        self.session: MemberSession | None = None


class GroupsHandler(Service):
    """Finds the coordinator of a group, and hosts those of this node."""

    def __init__(self, context: BrokerContext, settings: GroupSettings) -> None:
        self._router = context.router
        self._multi = context.multi
        self._registry = context.registry
        self._clock = context.clock
        self._rng = context.rng
        self._settings = settings
        self._catch_up = context.cluster.catch_up
        self.topics = CatalogueTopics(context.router.catalogue)
        self._coordinators: dict[int, KafkaCoordinator] = {}
        self._terms: dict[KafkaCoordinator, LeaderTerm] = {}
        self._supervisor = context.supervisor
        self.on_changed: Callable[[str, bool], None] = lambda name, is_rebalance: None
        """Called when a group that is coordinated here may have new topics or assignments."""
        context.registry.internal_topics[GROUPS_TOPIC] = lambda: CommandMachine(GroupsState())

    # ------------------------------------------------------------------------------------------------------ hosting

    @override
    def on_leader(self, leader: LeaderTerm) -> None:
        """Start a coordinator."""
        if leader.replica.descriptor.topic == GROUPS_TOPIC:
            self._supervisor.host("the group coordinator", leader, self._start, self.on_resigned)

    def _start(self, leader: LeaderTerm) -> None:
        coordinator = self._make(leader)
        self._coordinators[leader.replica.group_id] = coordinator
        self._terms[coordinator] = leader
        coordinator.on_leadership(True, self._clock.now())

    def change(self, coordinator: KafkaCoordinator, request: Callable[[], None]) -> None:
        """Run a request that changes the coordinator's memory, which an exception may leave half changed."""
        if (leader := self._terms.get(coordinator)) is None:
            request()  # it has resigned, and only refuses
        else:
            leader.serve(request)

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """Send the members to the next coordinator."""
        if (coordinator := self._coordinators.pop(leader.replica.group_id, None)) is not None:
            del self._terms[coordinator]
            coordinator.on_leadership(False, self._clock.now())

    def _make(self, leader: LeaderTerm) -> KafkaCoordinator:
        return KafkaCoordinator(
            state=_state_of(leader),
            propose=partial(self._propose, leader),
            topics=self.topics,
            rng=random.Random(self._rng.getrandbits(64)),
            settings=self._settings,
            wall_ms=self._clock.wall_ms,
            catch_up=self._catch_up,
            confirm=leader.confirm,
        )

    def _propose(
        self, leader: LeaderTerm, command: internal_pb2.GroupCommand, on_result: Callable[[GroupResult], None]
    ) -> None:
        def done(result: object) -> None:
            if isinstance(result, CommittedEntry):
                if kind in _REBALANCE or _stored_count(state, command.group) != count_before:
                    self.on_changed(command.group, kind in _REBALANCE)
                on_result(result.value)  # type: ignore[arg-type]  # what GroupsState.apply returns
            else:
                lost = f"the coordinator of group {command.group!r} lost leadership before the change was committed"
                on_result(make_error(client_pb2.NOT_COORDINATOR, lost, outcome=client_pb2.OUTCOME_UNKNOWN))

        catalogue = self._router.catalogue
        kind = command.WhichOneof("command")
        state = _state_of(leader)
        count_before = _stored_count(state, command.group)
        if kind == "commit_offsets" and catalogue.feature_level < FeatureLevel.GROUP_STARTS:  # until 0.10
            for offset in command.commit_offsets.offsets:
                offset.is_start = False  # as a commit, it protects the group too
        too_many = (
            refuse_new_key(catalogue, self._multi, leader.replica, command.group) if kind in _CREATE_GROUPS else None
        )
        if too_many is not None and (refusal := self._registry.make_room_for_group(too_many)) is not None:
            on_result(refusal)
            return
        is_from_outside = not (command.kafka_commit.member_id or command.transaction.producer_id)
        if kind in _CHANGE_MEMBERS or (kind == "kafka_commit" and is_from_outside):
            command.notes_use = True
        state = _state_of(leader)
        group = state.groups.get(command.group)
        if group is not None and not group.is_kept and catalogue.feature_level >= FeatureLevel.SOFT_HOLDS:  # until 0.10
            command.continues = continues(group, command, state.hours)
        payload = command.SerializeToString()
        if len(payload) > MESSAGE_BYTES_MAX:
            # It would not fit a peer frame, and so would block all later commits of this log.
            what = f"a change of group {command.group!r} has {len(payload)} bytes"
            hint = f"keep it to {MESSAGE_BYTES_MAX} bytes: commit fewer partitions at a time, or shorter metadata"
            on_result(make_error(client_pb2.INVALID_REQUEST, what, hint=hint, outcome=client_pb2.NOT_APPENDED))
            return
        if isinstance(error := leader.propose(EntryKind.COMMAND, payload, done), client_pb2.Error):
            on_result(self._not_coordinator(command.group) if error.code == client_pb2.NOT_LEADER else error)

    @override
    def tick(self, now: float) -> None:
        """Send pings, apply timeouts, and write the target assignments that are due."""
        for coordinator, leader in list(self._terms.items()):
            leader.run(partial(coordinator.on_tick, now))

    @override
    def on_metadata(self, change: CatalogueChange) -> None:
        """Follow created and deleted topics. After a reset, a topic that is unknown here may still exist."""
        topics = {group.topic for group in (*change.created, *change.removed)}
        for coordinator, leader in list(self._terms.items()):
            if change.reset:
                leader.run(partial(coordinator.on_catalogue_lost, self._clock.now()))
            elif topics or change.installed:
                leader.run(partial(coordinator.on_catalogue_changed, self._clock.now(), topics or None))

    # ------------------------------------------------------------------------------------------------------ sessions

    def on_request(self, session: MemberStream, request: client_pb2.GroupRequest) -> None:
        """Take a member's message."""
        if session.coordinator is None:
            if request.WhichOneof("message") != "join":
                error = make_error(client_pb2.INVALID_REQUEST, "the first message of a group session must be `join`")
                session.send(client_pb2.GroupResponse(error=error))
                session.close()
                return
            coordinator = self.coordinator_of(request.join.group)
            if isinstance(coordinator, client_pb2.Error):
                session.send(client_pb2.GroupResponse(error=coordinator))
                session.close()
                return
            session.coordinator = coordinator
            session.session = coordinator.open_session(session.send, session.close)
        assert session.session is not None
        at = session.coordinator
        self.change(at, partial(at.on_request, session.session, request, self._clock.now()))

    def on_session_closed(self, session: MemberStream) -> None:
        """The stream is gone."""
        if session.coordinator is not None and session.session is not None:
            at = session.coordinator
            self.change(at, partial(at.on_session_closed, session.session, self._clock.now()))

    # --------------------------------------------------------------------------------------------------- unary calls

    def find_coordinator(self, request: client_pb2.FindCoordinatorRequest) -> client_pb2.FindCoordinatorResponse:
        """Return a consumer group's coordinator if it is known here, or else which nodes to ask."""
        topic = self._router.catalogue.topic(GROUPS_TOPIC)
        if topic is None:
            return client_pb2.FindCoordinatorResponse(error=_not_founded())
        partition = _partition_of(topic, request.group)
        nodes = [self._router.catalogue.nodes.get(node_id) for node_id in partition.replicas]
        return client_pb2.FindCoordinatorResponse(
            coordinator=self._router.leader_of(partition.group_id),
            replicas=[node.client_address for node in nodes if node is not None],
        )

    def commit_offsets(
        self,
        request: client_pb2.CommitOffsetsRequest,
        reply: Callable[[client_pb2.CommitOffsetsResponse], None],
    ) -> None:
        """Commit without membership."""
        coordinator = self.coordinator_of(request.group)
        if isinstance(coordinator, client_pb2.Error):
            reply(client_pb2.CommitOffsetsResponse(error=coordinator))
        else:
            coordinator.commit_offsets(request, reply)

    def fetch_offsets(
        self, request: client_pb2.FetchOffsetsRequest, reply: Callable[[client_pb2.FetchOffsetsResponse], None]
    ) -> None:
        """Committed offsets, after a read-index."""

        def answer(coordinator: KafkaCoordinator | client_pb2.Error) -> None:
            if isinstance(coordinator, client_pb2.Error):
                reply(client_pb2.FetchOffsetsResponse(error=coordinator))
            else:
                coordinator.fetch_offsets(request, reply)

        self.confirm(request.group, answer)

    def describe_group(
        self, request: client_pb2.DescribeGroupRequest, reply: Callable[[client_pb2.DescribeGroupResponse], None]
    ) -> None:
        """One group, after a read-index."""

        def answer(coordinator: KafkaCoordinator | client_pb2.Error) -> None:
            if isinstance(coordinator, client_pb2.Error):
                reply(client_pb2.DescribeGroupResponse(error=coordinator))
            else:
                coordinator.describe_group(request, reply)

        self.confirm(request.group, answer)

    def delete_group(
        self, request: client_pb2.DeleteGroupRequest, reply: Callable[[client_pb2.DeleteGroupResponse], None]
    ) -> None:
        """Delete a group without members."""
        coordinator = self.coordinator_of(request.group)
        if isinstance(coordinator, client_pb2.Error):
            reply(client_pb2.DeleteGroupResponse(error=coordinator))
        else:
            coordinator.delete_group(request, reply)

    def list_groups(
        self, reply: Callable[[client_pb2.ListGroupsResponse], None], commits_in: Iterable[str] = ()
    ) -> None:
        """The groups that this node coordinates, after a read-index for each partition of `__groups` that it leads.

        A partition that turns out to be led elsewhere is left out, and not named: another node lists its groups.
        """
        topic = self._router.catalogue.topic(GROUPS_TOPIC)
        if topic is None:
            reply(client_pb2.ListGroupsResponse(error=_not_founded()))
            return

        def answer(led: dict[int, KafkaCoordinator]) -> None:
            response = client_pb2.ListGroupsResponse(partition_count=len(topic.partitions))
            for partition, coordinator in led.items():
                response.partitions.append(partition)
                coordinator.list_groups(
                    client_pb2.ListGroupsRequest(), lambda part: response.groups.extend(part.groups)
                )
            if names := {one.topic_id: one.name for one in map(self._router.catalogue.topic, commits_in) if one}:
                groups = {name: group for one in led.values() for name, group in one.state.groups.items()}
                add_commits(response, groups, names, self.topics)
            reply(response)

        self.confirm_all(answer)

    # ------------------------------------------------------------------------------------------ finding coordinators

    def confirm_all(self, answer: Callable[[dict[int, KafkaCoordinator]], None]) -> None:
        """The coordinators that lead here after a read-index, by partition of `__groups`."""
        terms = list(self._terms.items())

        def collect(confirmed: list[bool]) -> None:
            led = (term for term, leads in zip(terms, confirmed, strict=True) if leads)
            answer({leader.replica.descriptor.partition: one for one, leader in led if one.is_leading})

        gather(leader.confirm for _, leader in terms).start(collect)

    def led_groups(self) -> Iterable[Group]:
        """The groups that this node coordinates, as far as it knows."""
        return (group for one in self._coordinators.values() for group in one.state.groups.values())

    def led_groups_in_use(self) -> Iterable[Group]:
        """Those of `led_groups` that have members or an open transaction."""
        return (group for one in self._coordinators.values() for group in one.state.index.in_use.values())

    def led_archive_groups(self) -> Iterable[Group]:
        """Those of `led_groups` to which archivers commit."""
        return (group for one in self._coordinators.values() for group in one.state.index.archives.values())

    def raft_group_of(self, group: str) -> int:
        """The Raft group whose leader coordinates a group."""
        topic = self._router.catalogue.topic(GROUPS_TOPIC)
        return UNKNOWN_GROUP if topic is None else _partition_of(topic, group).group_id

    def _replica_of(self, group: str) -> Replica | None:
        return self._multi.replicas.get(self.raft_group_of(group))

    def names_in(self, leader: LeaderTerm) -> Iterable[str]:
        """The groups in a partition of `__groups`."""
        return _state_of(leader).groups.keys()

    def coordinator_here(self, group: str) -> KafkaCoordinator | None:
        """The coordinator of a group, if it leads on this node."""
        replica = self._replica_of(group)
        return self._coordinators.get(replica.group_id) if replica is not None else None

    def coordinator_of(self, group: str) -> KafkaCoordinator | client_pb2.Error:
        """`coordinator_here`, or the error that sends a client to the coordinator."""
        coordinator = self.coordinator_here(group)
        return self._not_coordinator(group) if coordinator is None else coordinator

    def _not_coordinator(self, group: str) -> client_pb2.Error:
        found = self.find_coordinator(client_pb2.FindCoordinatorRequest(group=group))
        if found.HasField("error"):
            return found.error
        leader = found.coordinator if found.HasField("coordinator") else None
        where = self._router.who_does(leader) if leader else "no coordinator is known here"
        return make_error(
            client_pb2.NOT_COORDINATOR,
            f"node {self._router.node_id} does not coordinate group {group!r}; {where}",
            leader=leader,
        )

    def confirm(self, group: str, answer: Callable[[KafkaCoordinator | client_pb2.Error], None]) -> None:
        """`coordinator_of`, after a read-index."""
        coordinator = self.coordinator_of(group)
        if isinstance(coordinator, client_pb2.Error):
            answer(coordinator)
            return

        leader = self._terms[coordinator]
        leader.confirm(lambda leads: answer(coordinator if leads else self._not_coordinator(group)))


def _state_of(leader: LeaderTerm) -> GroupsState:
    assert isinstance(leader.replica.machine, CommandMachine)
    state = leader.replica.machine.state_machine
    assert isinstance(state, GroupsState)
    return state


def _stored_count(state: GroupsState, name: str) -> int:
    """Changes when a group gets its first commit in a partition, or a start in another topic."""
    group = state.groups.get(name)
    return 0 if group is None else len(group.offsets) + len(group.starts)


def _not_founded() -> client_pb2.Error:
    return make_error(client_pb2.NOT_YET_AVAILABLE, "the cluster is not initialized yet, or this node is behind")


def _partition_of(topic: Topic, group: str) -> Partition:
    """The `__groups` partition that stores a consumer group. The partition count is fixed at bootstrap."""
    return topic.partitions[partition_for_key(group.encode(), len(topic.partitions))]
