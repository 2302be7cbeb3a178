"""The state machine of `__cluster`: nodes, topics and their placement, configs, and id counters.

The desired replicas of each partition, and the desired voters of `__cluster`, are target assignments. Each Raft group's
own log holds its actual members, and its leader reports when they match (target_assignment.py).

Applying a command checks only that it is consistent with this state. Policy, such as whether a config is valid or a
placement is balanced, is checked by the leader before it proposes the command (decisions.py). Policy may change between
releases, and replaying an old command must still give the same result.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from quorumlog.node.metadata import membership
from quorumlog.node.metadata.amqp_topology import Topology
from quorumlog.node.metadata.assignment_index import AssignmentIndex
from quorumlog.node.metadata.changes import CatalogueChange, Result, inconsistent, moved_on
from quorumlog.node.metadata.disowning import disown_routes
from quorumlog.node.metadata.features import NEWEST, FeatureLevel, loaded_level, stored_level
from quorumlog.node.metadata.mirrors import update_mirror, with_own_configs
from quorumlog.node.metadata.quotas import QuotaTable
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.stored import loaded_topic, sorted_configs, stored_topic
from quorumlog.node.metadata.topics import (
    GROUPS_TOPIC,
    GROUPS_TOPIC_ID,
    ID_BYTES,
    TRANSACTIONS_TOPIC,
    Partition,
    PlacedReplica,
    RegisteredNode,
    Topic,
    hosted_groups,
)
from quorumlog.node.util.state_machine import UnknownCommand, parse_whole
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.errors import make_error

__all__ = ["Catalogue", "CatalogueChange", "topic_exists"]

PRODUCER_IDS_MAX = 2**63 - 1


class Catalogue(CatalogueState):
    """The cluster metadata, as of the applied entries of `__cluster`."""

    def __init__(self) -> None:
        super().__init__()
        self._handlers: dict[str, Callable[[int, internal_pb2.ClusterCommand], Result]] = {
            "found_cluster": lambda index, command: self._found_cluster(index, command.found_cluster),
            "register_node": lambda _, command: self._register_node(command.register_node),
            "create_topic": lambda index, command: self._create_topic(index, command.create_topic),
            "alter_topic": lambda _, command: self._alter_topic(command.alter_topic),
            "delete_topic": lambda _, command: self._delete_topic(command.delete_topic),
            "allocate_producer_ids": lambda _, command: self._allocate_producer_ids(command.allocate_producer_ids),
            "alter_quotas": lambda _, command: self._alter_quotas(command.alter_quotas),
            "admit_node": lambda _, command: membership.admit_node(self, command.admit_node),
            "remove_node": lambda _, command: membership.remove_node(self, command.remove_node),
            "drain_node": lambda _, command: membership.drain_node(self, command.drain_node),
            "change_placement": lambda index, command: membership.change_placement(
                self, index, command.change_placement
            ),
            "report_placement": lambda index, command: membership.report_placement(
                self, index, command.report_placement
            ),
            "inherit_replica": lambda index, command: membership.inherit_replica(self, index, command.inherit_replica),
            "change_voters": lambda _, command: membership.change_voters(self, command.change_voters),
            "reserve_ids": lambda _, command: self._reserve_ids(command.reserve_ids),
            "finish_restore": lambda _, command: self._finish_restore(command.finish_restore),
            "record_backup": lambda _, command: self._record_backup(command.record_backup),
            "update_mirror": lambda _, command: update_mirror(self, command.update_mirror),
            "add_partitions": lambda index, command: self._add_partitions(index, command.add_partitions),
            "raise_feature_level": lambda _, command: self._raise_feature_level(command.raise_feature_level),
            "change_queues": lambda index, command: self._change_queues(index, command.change_queues),
            "change_amqp": lambda index, command: self._change_amqp(index, command.change_amqp),
            "change_security": lambda _, command: self._change_users(command.change_security),
            "record_logins": lambda _, command: self._record_logins(command.record_logins),
            "skip_ids": lambda _, command: self._skip_ids(command.skip_ids),
        }

    # -- the state machine --------------------------------------------------------------------------------------------

    def decode(self, payload: bytes) -> internal_pb2.ClusterCommand:
        command = parse_whole(internal_pb2.ClusterCommand(), payload, "a command of __cluster")
        if command.WhichOneof("command") is None:
            raise UnknownCommand("a command of __cluster has no known operation; a later version may have written it")
        _check_level(max(command.raise_feature_level.level, command.found_cluster.founding.feature_level))
        return command

    def apply(self, index: int, command: internal_pb2.ClusterCommand) -> Result:
        kind = command.WhichOneof("command")
        assert kind is not None, "decode lets no empty command through"
        if self.founding is None and kind != "found_cluster":
            return make_error(
                pb.NOT_FOUNDED, f"the cluster is not initialized yet, so {kind} at index {index} is refused"
            )
        if isinstance(result := self._handlers[kind](index, command), CatalogueChange):
            self.quotas.note_changed(group.topic for group in (*result.created, *result.removed))
            self.quotas.note_changed(queue.name for queue in result.queues)
        return result

    def _found_cluster(self, index: int, command: internal_pb2.FoundCluster) -> Result:
        founding = command.founding
        if self.founding is not None:
            return make_error(pb.ALREADY_FOUNDED, f"cluster {self.cluster_id.hex()} is already initialized")
        nodes = {descriptor.node_id: RegisteredNode.of(descriptor) for descriptor in founding.nodes}
        if len(nodes) != len(founding.nodes) or len(founding.cluster_id) != ID_BYTES or not founding.voters:
            return inconsistent("the bootstrap record has a duplicate node, no voters or no cluster id")
        if strangers := [voter for voter in founding.voters if voter not in nodes]:
            return inconsistent(f"the bootstrap record names voters {strangers} that are not among its nodes")
        if len(command.internal_placements) != founding.groups_partitions:
            return inconsistent(
                f"{GROUPS_TOPIC} is initialized with {founding.groups_partitions} partitions, but "
                f"{len(command.internal_placements)} are assigned"
            )
        if (wrong := _misplaced(command.internal_placements, nodes)) is not None:
            return inconsistent(wrong)
        self.founding = internal_pb2.Founding()
        self.founding.CopyFrom(founding)
        self.feature_level = loaded_level(founding.feature_level)
        self.nodes = nodes
        self.quotas.apply(command.quotas)
        self.voters = tuple(sorted(founding.voters))
        groups = self._allot(
            index,
            Topic(GROUPS_TOPIC, GROUPS_TOPIC_ID, {}, (), internal=True, created_at_ms=founding.founded_at_ms),
            command.internal_placements,
        )
        return CatalogueChange(created=hosted_groups(groups), topic=groups)

    def _register_node(self, command: internal_pb2.RegisterNode) -> Result:
        node = RegisteredNode.of(command.node)
        if (stranger := self.refuse_stranger(node.node_id, node.incarnation)) is not None:
            return stranger
        known = self.nodes[node.node_id]
        node = replace(node, admitted_at_version=known.admitted_at_version)
        if known != node:
            self.nodes[node.node_id] = node
            self.catalogue_version += 1
        return CatalogueChange(node=node)

    def _create_topic(self, index: int, command: internal_pb2.CreateTopic) -> Result:
        if command.name in self.topics:
            return topic_exists(command.name)
        if (conflict := self.outdated(command.catalogue_version, f"topic {command.name!r} was placed")) is not None:
            return conflict
        if len(command.topic_id) != ID_BYTES or command.topic_id in self._names_by_id:
            return inconsistent(f"topic id {command.topic_id.hex()!r} is invalid or already in use")
        if not command.placements:
            return inconsistent(f"topic {command.name!r} has no partitions")
        if (wrong := _misplaced(command.placements, self.nodes)) is not None:
            return inconsistent(wrong)
        internal = command.name == TRANSACTIONS_TOPIC
        topic = Topic(
            command.name,
            command.topic_id,
            sorted_configs(command.configs),
            (),
            internal,
            command.created_at_ms,
            first_producer_id=command.first_producer_id,
        )
        if command.HasField("mirror"):
            topic = replace(topic, mirror=command.mirror)
        topic = self._allot(index, replace(topic, restoring=command.restoring), command.placements)
        return CatalogueChange(created=hosted_groups(topic), topic=topic)

    def _alter_topic(self, command: internal_pb2.AlterTopic) -> Result:
        topic = self._find(command.name, command.topic_id)
        if isinstance(topic, pb.Error):
            return topic
        if (conflict := self.outdated(command.catalogue_version, f"topic {topic.name!r} was altered")) is not None:
            return conflict
        return CatalogueChange(topic=self._set_configs(topic, command))

    def _set_configs(self, topic: Topic, command: internal_pb2.AlterTopic) -> Topic:
        mirror = with_own_configs(topic.mirror, command.own_configs)
        had_codec = topic.leader_compressed and self.feature_level >= FeatureLevel.LEADER_COMPRESSION  # for replay
        topic = replace(topic, configs=sorted_configs(command.configs), mirror=mirror, had_codec=had_codec)
        self.topics[topic.name] = topic
        self.catalogue_version += 1
        return topic

    def _add_partitions(self, index: int, command: internal_pb2.AddPartitions) -> Result:
        topic = self._find(command.name, command.topic_id)
        if isinstance(topic, pb.Error):
            return topic
        if (conflict := self.outdated(command.catalogue_version, "partitions were added")) is not None:
            return conflict
        if (wrong := _misplaced(command.placements, self.nodes)) is not None:
            return inconsistent(wrong)
        grown = self._allot(index, topic, command.placements)
        return CatalogueChange(created=hosted_groups(grown)[len(topic.partitions) :], topic=grown)

    def _raise_feature_level(self, command: internal_pb2.RaiseFeatureLevel) -> Result:
        if (conflict := self.outdated(command.catalogue_version, "the nodes were checked")) is not None:
            return conflict
        self.feature_level = max(self.feature_level, command.level)
        self.catalogue_version += 1
        return CatalogueChange(upgraded=True)

    def _alter_quotas(self, change: pb.QuotaSettings) -> Result:
        self.quotas.apply(change)
        return CatalogueChange()

    def _delete_topic(self, command: internal_pb2.DeleteTopic) -> Result:
        topic = self._find(command.name, command.topic_id)
        if isinstance(topic, pb.Error):
            return topic
        queues = self.queues_of(topic.topic_id)
        for queue in queues:
            self.remove_queue(queue.name)
        if topic.name in self.amqp.streams:
            self.amqp.on_queue_deleted(topic.name)
        del self.topics[topic.name]
        del self._names_by_id[topic.topic_id]
        for partition in topic.partitions:
            self.assignments.remove(partition)
            del self._partitions_by_group[partition.group_id]
        self.catalogue_version += 1
        return CatalogueChange(removed=hosted_groups(topic), topic=topic, queues=queues)

    def _change_queues(self, index: int, command: internal_pb2.ChangeQueues) -> Result:
        if (conflict := self.outdated(command.catalogue_version, "a queue was changed")) is not None:
            return conflict
        # The leader validated every part of the command against this metadata version.
        queues = [*command.put, *(self.queues[name] for name in command.remove if name in self.queues)]
        results = [self._delete_topic(topic) for topic in command.replaced_topics]
        results += [self._create_topic(index, topic) for topic in command.topics]
        for queue in command.put:
            if queue.topic_id in self._names_by_id:
                self.set_queue(queue)
        for name in command.remove:
            if (gone := self.queues.get(name)) is not None and gone.owns_topic:
                results.append(self._delete_topic(internal_pb2.DeleteTopic(name=gone.topic, topic_id=gone.topic_id)))
            self.remove_queue(name)
        altered = tuple(self._set_configs(self.topics[one.name], one) for one in command.altered_topics)
        results += map(self._delete_topic, command.deleted_topics)
        self._set_group_configs(command.group_configs)
        # Queue ids are taken from the metadata version, so advance the version past the ids that this command used.
        self.catalogue_version += len(command.put) + len(command.remove)
        changes = [result for result in results if isinstance(result, CatalogueChange)]
        return CatalogueChange(
            created=tuple(group for change in changes for group in change.created),
            removed=tuple(group for change in changes for group in change.removed),
            queues=(*queues, *(queue for change in changes for queue in change.queues)),
            retained=altered,
        )

    def _set_group_configs(self, changed: Iterable[internal_pb2.GroupConfigs]) -> None:
        for configs in changed:
            self.catalogue_version += 1
            if configs.values:
                self.group_configs[configs.group] = configs
            else:
                self.group_configs.pop(configs.group, None)

    def _change_amqp(self, index: int, command: internal_pb2.ChangeAmqp) -> Result:
        if command.version != self.amqp.version:
            return moved_on("the AMQP topology changed while a request was decided")
        result = self._change_queues(index, command.queues) if command.HasField("queues") else CatalogueChange()
        if isinstance(result, CatalogueChange):
            self.amqp.apply(command)
            self.security.on_vhosts_deleted(command.remove.vhosts)
            self.quotas.note_changed(queue.stored_as for queue in (*command.put.queues, *command.remove.queues))
        return result

    def _record_logins(self, command: pb.SecuritySettings) -> Result:
        self.security.record_logins(command)
        return CatalogueChange()

    def _change_users(self, command: internal_pb2.ChangeSecurity) -> Result:
        """A restore does not come here: the routes of its deleted users are renamed already."""
        if isinstance(result := self._change_security(command), pb.Error) or not command.disowned:
            return result
        return CatalogueChange(queues=disown_routes(self, {one.name for one in command.disowned}))

    def _change_security(self, command: internal_pb2.ChangeSecurity) -> Result:
        if command.version != self.security.version + 1:
            return inconsistent("users or ACLs were changed meanwhile")
        self.security.apply(command)
        self.quotas.team_usage = None  # ACLs decide which teams a server-named AMQP queue counts towards
        return CatalogueChange()

    def _skip_ids(self, command: internal_pb2.SkipIds) -> Result:
        if command.count > PRODUCER_IDS_MAX - self.next_producer_id:
            return inconsistent(f"{command.count} ids cannot be skipped from producer id {self.next_producer_id} on")
        self.next_group_id += command.count
        self.next_producer_id += command.count
        self.catalogue_version += command.catalogue_versions
        if command.doubt_placements:
            membership.doubt_placements(self)
        return CatalogueChange(recovered=True)

    def _reserve_ids(self, command: internal_pb2.ReserveIds) -> Result:
        self.next_producer_id = max(self.next_producer_id, command.next_producer_id)
        self.catalogue_version = max(self.catalogue_version, command.catalogue_version)
        return CatalogueChange()

    def _finish_restore(self, command: internal_pb2.FinishRestore) -> Result:
        if command.HasField("security") and isinstance(result := self._change_security(command.security), pb.Error):
            return moved_on(result.message)
        self.quotas.apply(command.quotas)
        self._set_group_configs(command.group_configs)
        for topic in list(self.topics.values()):
            if topic.restoring == command.backup_id:
                self.set_topic(replace(topic, restoring=b"", restored_at_ms=command.now_ms))
        self.catalogue_version += 1
        return CatalogueChange()

    def _record_backup(self, backup: pb.LastBackup) -> Result:
        self.last_backup = backup
        return CatalogueChange()

    def _allocate_producer_ids(self, command: internal_pb2.AllocateProducerIds) -> Result:
        if (stranger := self.refuse_stranger(command.node_id, command.incarnation)) is not None:
            return stranger
        if command.count == 0 or command.count > PRODUCER_IDS_MAX - self.next_producer_id:
            return inconsistent(f"{command.count} producer ids cannot be allocated from {self.next_producer_id} on")
        first = self.next_producer_id
        self.next_producer_id += command.count
        return CatalogueChange(first_producer_id=first, producer_id_count=command.count)

    # -- helpers ------------------------------------------------------------------------------------------------------

    def _find(self, name: str, topic_id: bytes) -> Topic | pb.Error:
        topic = self.topics.get(name)
        if topic is None or topic.topic_id != topic_id:
            return make_error(pb.UNKNOWN_TOPIC, f"topic {name!r} with id {topic_id.hex()} does not exist", name=name)
        if topic.internal:
            return make_error(
                pb.INVALID_REQUEST, f"topic {name!r} is internal", hint="internal topics are managed by the cluster"
            )
        return topic

    def _allot(self, index: int, topic: Topic, placements: Sequence[internal_pb2.Placement]) -> Topic:
        partitions = tuple(
            Partition(
                partition=len(topic.partitions) + number,
                group_id=self.next_group_id + number,
                placed=tuple(
                    PlacedReplica(node_id, self.nodes[node_id].incarnation, index) for node_id in placement.replicas
                ),
                replicas_wanted=len(placement.replicas),
            )
            for number, placement in enumerate(placements)
        )
        topic = replace(topic, partitions=topic.partitions + partitions)
        self.next_group_id += len(partitions)
        self.catalogue_version += 1
        self.set_topic(topic)
        return topic

    # -- snapshot -----------------------------------------------------------------------------------------------------

    def snapshot(self) -> bytes:
        state = internal_pb2.ClusterSnapshot(
            cluster_id=self.cluster_id,
            founding=self.founding,
            nodes=[self.nodes[node_id].descriptor() for node_id in sorted(self.nodes)],
            topics=[stored_topic(self.topics[name]) for name in sorted(self.topics)],
            next_group_id=self.next_group_id,
            next_producer_id=self.next_producer_id,
            catalogue_version=self.catalogue_version,
            voters=self.voters,
            voters_version=self.voters_version,
            quotas=self.quotas.stored(),
            removed_nodes=sorted(self.removed_nodes),
            draining=sorted(self.draining),
            queues=[self.queues[name] for name in sorted(self.queues)],
            group_configs=[self.group_configs[name] for name in sorted(self.group_configs)],
            last_backup=self.last_backup,
            amqp=self.amqp.stored(),
            security=self.security.stored(),
            feature_level=stored_level(self.feature_level),
        )
        return state.SerializeToString(deterministic=True)

    def restore(self, data: bytes) -> None:
        state = parse_whole(internal_pb2.ClusterSnapshot(), data, "a snapshot of __cluster")
        _check_level(state.feature_level)
        self.founding = state.founding if state.HasField("founding") else None
        self.nodes = {descriptor.node_id: RegisteredNode.of(descriptor) for descriptor in state.nodes}
        self.next_group_id = state.next_group_id
        self.next_producer_id = state.next_producer_id
        self.catalogue_version = state.catalogue_version
        # Older snapshots list no voters: use those of the bootstrap record.
        self.voters = tuple(state.voters) or tuple(sorted(state.founding.voters))
        self.voters_version = state.voters_version
        self.quotas = QuotaTable()
        self.quotas.apply(state.quotas)
        self.removed_nodes = set(state.removed_nodes)
        self.draining = set(state.draining)
        self.feature_level = loaded_level(state.feature_level)
        self.generation += 1
        self.assignments = AssignmentIndex()
        self.topics = {}
        self._names_by_id = {}
        self._partitions_by_group = {}
        for topic in state.topics:
            self.set_topic(loaded_topic(topic))
        self.group_configs = {configs.group: configs for configs in state.group_configs}
        self.last_backup = state.last_backup if state.HasField("last_backup") else None
        self.amqp = Topology(state.amqp)
        self.security.restore(state.security)
        self.queues = {}
        self._queues_by_topic = {}
        self.dead_letter_sources = {}
        self.letter_sources = {}
        for queue in state.queues:
            self.set_queue(queue)

    def digest(self) -> bytes:
        return hashlib.sha256(self.snapshot()).digest()


def topic_exists(name: str) -> pb.Error:
    """Return the error for creating a topic whose name is taken."""
    return make_error(pb.TOPIC_EXISTS, f"topic {name!r} exists")


def _check_level(level: int) -> None:
    if level > NEWEST:
        raise UnknownCommand(f"the cluster is at feature level {level}, and this version supports only {NEWEST}")


def _misplaced(placements: Iterable[internal_pb2.Placement], nodes: dict[int, RegisteredNode]) -> str | None:
    for number, placement in enumerate(placements):
        replicas = list(placement.replicas)
        if not replicas or len(set(replicas)) != len(replicas):
            return f"partition {number} is placed on {replicas}: it needs one or more distinct nodes"
        if strangers := [node_id for node_id in replicas if node_id not in nodes]:
            return f"partition {number} is placed on unknown nodes {strangers}"
    return None
