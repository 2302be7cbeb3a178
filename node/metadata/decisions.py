"""The leader of `__cluster` uses these functions to check requests against its metadata and turn them into commands.

A command carries the metadata version that it was based on. If the version has changed, the state machine refuses it
with NOT_YET_AVAILABLE and the leader decides again. Randomness and time are passed in.
"""

import random
import uuid
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace

from quorumlog.common.text import first_few
from quorumlog.node.metadata.catalogue import Catalogue, topic_exists
from quorumlog.node.metadata.changes import stale_edit
from quorumlog.node.metadata.configs import (
    altered,
    check_for_cluster,
    is_compacted,
    stream_configs,
    validate_configs,
)
from quorumlog.node.metadata.features import NEWEST, FeatureLevel, stored_level
from quorumlog.node.metadata.mqtt_topics import is_marked, refuse_direct_change, refuse_shape
from quorumlog.node.metadata.placing.placement import PlacementNode, place
from quorumlog.node.metadata.placing.voters import voter_count
from quorumlog.node.metadata.queues import refuse_partitions
from quorumlog.node.metadata.schemas_topic import (
    refuse_registry_deletion,
    refuse_registry_shape,
    with_first_id,
    with_registry_defaults,
)
from quorumlog.node.metadata.served_archives import refuse_new_served, settle_serving
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.teams import Use, declared_as, refuse_team_growth
from quorumlog.node.metadata.topics import (
    CLUSTER_TOPIC,
    GROUPS_PARTITIONS,
    GROUPS_TOPIC,
    ID_BYTES,
    TRANSACTIONS_TOPIC,
    Partition,
    RegisteredNode,
    Topic,
)
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.errors import make_error
from quorumlog.proto.names import MQTT_MARK, NameInvalid, check_topic_name
from quorumlog.proto.quotas import DEFAULT_LIMITS, PARTITIONS

PARTITIONS_MAX = 1024
"""The most partitions that a topic may have. Each partition adds a Raft group to every node that replicates it."""
REPLICAS_MAX = 7
INTERNAL_REPLICAS_MAX = 3
PRODUCER_ID_BLOCK_SIZE = 1000
"""Producer ids allocated to a node at a time: enough to make allocations rare, few enough to discard at a restart."""


@dataclass(frozen=True, slots=True)
class TopicDefaults:
    """Defaults for counts that a request leaves at 0. The replicas are capped at the number of nodes."""

    partitions: int = 1
    replicas: int = 3


def create_topic(
    catalogue: Catalogue,
    request: pb.CreateTopicRequest,
    *,
    rng: random.Random,
    now_ms: int,
    defaults: TopicDefaults = TopicDefaults(),
    unfit: Collection[int] = (),
    replaces: bytes = b"",
    is_restored: bool = False,
) -> internal_pb2.CreateTopic | pb.Error:
    """Return the command that creates a topic, with its id, configs and replica placement.

    `rng` draws the topic id and breaks ties of placement; `now_ms` is milliseconds since the Unix epoch. Nodes in
    `unfit`, such as those that are down or in repair, are avoided, but spreading a partition's replicas over hosts and
    racks comes first. `replaces` is the id of one of MQTT's topics that is deleted in the same step. A topic that
    `is_restored` goes on with the archive that it had.

    Errors: INVALID_NAME, TOPIC_EXISTS, INVALID_REQUEST (too many partitions), INVALID_REPLICATION, INVALID_CONFIG.
    """
    try:
        check_topic_name(request.name)
    except NameInvalid as invalid:
        return make_error(pb.INVALID_NAME, invalid.message, hint=invalid.hint)
    known = catalogue.topic(request.name)
    if known is not None and not (known.topic_id == replaces and is_marked(known)):
        return topic_exists(request.name)
    configs = validate_configs(request.configs)
    if isinstance(configs, pb.Error):
        return configs
    configs = with_registry_defaults(request.name, configs)
    configs = with_first_id(catalogue, request.name, configs, now_ms, is_restored=is_restored)
    if request.assignments and (request.partitions or request.replicas):
        message = "replica assignments cannot be combined with a partition count or a replication factor"
        return make_error(pb.INVALID_REQUEST, message, hint="give one or the other")
    partitions = len(request.assignments) or request.partitions or defaults.partitions
    if partitions > PARTITIONS_MAX:
        return _too_many_partitions(request.name, partitions)
    open_nodes = catalogue.nodes.keys() - catalogue.draining
    replicas = request.replicas or min(defaults.replicas, max(1, len(open_nodes)))
    if request.assignments:
        replicas = len(request.assignments[0].replicas)
    if refusal := (
        _refuse_assignments(catalogue, request.assignments, partitions, replicas)
        or _refuse_replicas(catalogue, request.name, replicas)
        or check_for_cluster(configs, replicas)
        or refuse_shape(request.name, configs, partitions)
        or refuse_registry_shape(request.name, configs, partitions)
        or (None if is_restored else refuse_new_served(request.name, configs))
        or catalogue.refuse_growth(topics=1, partitions=partitions)
    ):
        return refusal
    return internal_pb2.CreateTopic(
        name=request.name,
        topic_id=draw_id(rng),
        configs=configs,
        placements=_assigned(request.assignments)
        or _placements(placement_nodes(catalogue, unfit), partitions, replicas, rng),
        catalogue_version=catalogue.catalogue_version,
        created_at_ms=now_ms,
        first_producer_id=catalogue.next_producer_id,
    )


def add_partitions(
    catalogue: Catalogue, request: pb.AddPartitionsRequest, *, rng: random.Random, unfit: Collection[int] = ()
) -> internal_pb2.AddPartitions | pb.Error:
    """Return the command that grows a topic to `request.total` partitions, or an error.

    New partitions get the replication factor of partition 0. If the topic already has that total, none are added.
    """
    topic = _user_topic(catalogue, request.name, request.topic_id)
    if isinstance(topic, pb.Error):
        return topic
    added = request.total - len(topic.partitions)
    replicas = topic.partitions[0].replicas_wanted
    if added < 0:
        message = f"topic {topic.name!r} has {len(topic.partitions)} partitions, and partitions cannot be removed"
        return make_error(pb.INVALID_REQUEST, message, hint="give the new total, not the number to add")
    if added and topic.name in catalogue.amqp.streams:
        message = f"topic {topic.name!r} is an AMQP stream, which has one partition"
        return make_error(pb.INVALID_REQUEST, message, hint="bind several streams to an x-consistent-hash exchange")
    if refusal := refuse_shape(topic.name, topic.configs, request.total):
        return refusal
    if refusal := refuse_registry_shape(topic.name, topic.configs, request.total):
        return refusal
    if request.total > PARTITIONS_MAX:
        return _too_many_partitions(topic.name, request.total)
    command = internal_pb2.AddPartitions(
        name=topic.name, topic_id=topic.topic_id, catalogue_version=catalogue.catalogue_version
    )
    if added:
        refusal = _refuse_assignments(catalogue, request.assignments, added, replicas)
        for queue in catalogue.queues_of(topic.topic_id):
            refusal = refusal or refuse_partitions(queue, request.total)
        refusal = refusal or _refuse_replicas(catalogue, topic.name, replicas)
        refusal = refusal or refuse_team_growth(catalogue, Use(PARTITIONS, added, *declared_as(catalogue, topic.name)))
        if refusal := refusal or catalogue.refuse_growth(partitions=added):
            return refusal
        existing = (partition.replicas for partition in topic.partitions)
        placed = place(placement_nodes(catalogue, unfit), added, replicas, rng, existing)
        command.placements.extend(
            _assigned(request.assignments) or (internal_pb2.Placement(replicas=one) for one in placed)
        )
    return command


def _too_many_partitions(name: str, partitions: int) -> pb.Error:
    return make_error(
        pb.INVALID_REQUEST,
        f"topic {name!r} asks for {partitions} partitions; the maximum is {PARTITIONS_MAX}",
        hint=f"ask for 1 to {PARTITIONS_MAX} partitions",
    )


def _assigned(assignments: Iterable[pb.ReplicaAssignment]) -> list[internal_pb2.Placement]:
    return [internal_pb2.Placement(replicas=assignment.replicas) for assignment in assignments]


def _refuse_assignments(
    catalogue: Catalogue, assignments: Sequence[pb.ReplicaAssignment], partitions: int, replicas: int
) -> pb.Error | None:
    nodes = catalogue.nodes.keys() - catalogue.draining
    hint = f"give every partition the same number of different nodes out of {sorted(nodes)}"
    if assignments and len(assignments) != partitions:
        message = f"{len(assignments)} replica assignments were given for {partitions} new partitions"
        return make_error(pb.INVALID_REPLICATION, message, hint=hint)
    for one in assignments:
        if not 0 < replicas == len(one.replicas) == len(nodes.intersection(one.replicas)):
            message = f"replica assignment {one.replicas[: REPLICAS_MAX + 1]} is not valid"
            return make_error(pb.INVALID_REPLICATION, message, hint=hint)
    return None


def _refuse_replicas(catalogue: Catalogue, name: str, replicas: int) -> pb.Error | None:
    draining = len(catalogue.draining)
    nodes = len(catalogue.nodes) - draining
    if replicas > nodes:
        drained = f" besides the {draining} being drained" if draining else ""
        return make_error(
            pb.INVALID_REPLICATION,
            f"topic {name!r} asks for {replicas} replicas, but the cluster has {nodes} {_plural('node', nodes)}"
            f"{drained}",
            hint=f"ask for at most {nodes} {_plural('replica', nodes)}" if nodes else "end a drain, or add a node",
        )
    if replicas > REPLICAS_MAX:
        return make_error(
            pb.INVALID_REPLICATION,
            f"topic {name!r} asks for {replicas} replicas; the maximum is {REPLICAS_MAX}",
            hint="3 replicas tolerate the loss of one node, 5 of two",
        )
    return None


def alter_topic(catalogue: Catalogue, request: pb.AlterTopicRequest) -> internal_pb2.AlterTopic | pb.Error:
    """Return the command that changes a topic's configs.

    Errors: UNKNOWN_TOPIC (also if the topic id does not match), INVALID_REQUEST (internal topic), INVALID_CONFIG.
    """
    topic = _user_topic(catalogue, request.name, request.topic_id)
    if isinstance(topic, pb.Error):
        return topic
    configs = altered(topic.configs, request.set, request.reset)
    if not isinstance(configs, pb.Error):
        configs = settle_serving(topic, request, configs)
    if isinstance(configs, pb.Error):
        return configs
    if (stream := catalogue.amqp.streams.get(topic.name)) is not None:
        # Resetting a config restores the stream's own value, not the topic default (such as seven days' retention).
        configs = stream_configs(stream) | configs
    configs = with_registry_defaults(topic.name, configs)
    if request.HasField("expected") and topic.configs not in (dict(request.expected.values), configs):
        return stale_edit(f"topic {topic.name!r}")
    if is_compacted(configs) and any(queue.owns_topic for queue in catalogue.queues_of(topic.topic_id)):
        message = f"topic {topic.name!r} belongs to a queue, which deletes each message once it is settled"
        return make_error(pb.INVALID_CONFIG, message, hint="create a compacted topic, and a queue on it with --topic")
    if is_compacted(configs) and topic.name in catalogue.amqp.streams:
        message = f"topic {topic.name!r} is an AMQP stream, whose messages need no key"
        return make_error(pb.INVALID_CONFIG, message, hint="create a compacted topic, and publish through ql.topics")
    # A reset keeps the mark, because Kafka's tools reset every config that they do not name.
    if is_marked(topic) and configs.setdefault(MQTT_MARK, "true") != "true":
        message = f"topic {topic.name!r} holds the state of MQTT clients, so {MQTT_MARK} stays on"
        return make_error(pb.INVALID_CONFIG, message, hint="to turn MQTT off, unset mqtt_address on the nodes")
    if refusal := refuse_shape(topic.name, configs, len(topic.partitions)):
        return refusal
    if refusal := refuse_registry_shape(topic.name, configs, 1):
        return refusal
    had_retention = "delete" in topic.configs.get("cleanup.policy", "")
    adds_retention = "delete" in configs.get("cleanup.policy", "") and not had_retention
    if adds_retention and (refusal := refuse_direct_change(topic)):
        return make_error(pb.INVALID_CONFIG, refusal.message, hint="give the messages an expiry instead of retention")
    changed = {name: configs[name] for name in request.set if name in configs}
    if refusal := check_for_cluster(changed, topic.partitions[0].replicas_wanted):
        return refusal
    return internal_pb2.AlterTopic(
        name=topic.name,
        topic_id=topic.topic_id,
        configs=configs,
        catalogue_version=catalogue.catalogue_version,
    )


def delete_topic(catalogue: Catalogue, request: pb.DeleteTopicRequest) -> internal_pb2.DeleteTopic | pb.Error:
    """Return the command that deletes a topic.

    Errors: UNKNOWN_TOPIC (also if the topic id does not match), INVALID_REQUEST (internal topic, or the registry's).
    """
    topic = _user_topic(catalogue, request.name, request.topic_id)
    if isinstance(topic, pb.Error):
        return topic
    return refuse_registry_deletion(topic) or internal_pb2.DeleteTopic(name=topic.name, topic_id=topic.topic_id)


def register_node(
    catalogue: Catalogue, descriptor: internal_pb2.NodeDescriptor
) -> internal_pb2.RegisterNode | pb.Error | None:
    """Return the command that stores a started node's descriptor, or None if the stored one is up to date.

    Errors: INVALID_REQUEST (the node is not a member).
    """
    if (stranger := catalogue.refuse_stranger(descriptor.node_id, descriptor.incarnation)) is not None:
        return stranger
    known = catalogue.nodes[descriptor.node_id]
    if known == replace(RegisteredNode.of(descriptor), admitted_at_version=known.admitted_at_version):
        return None
    return internal_pb2.RegisterNode(node=descriptor)


def allocate_producer_ids(
    catalogue: Catalogue, node_id: int, incarnation: bytes
) -> internal_pb2.AllocateProducerIds | pb.Error:
    """Return the command that gives a node its next block of producer ids, or INVALID_REQUEST for a non-member."""
    if (stranger := catalogue.refuse_stranger(node_id, incarnation)) is not None:
        return stranger
    return internal_pb2.AllocateProducerIds(node_id=node_id, incarnation=incarnation, count=PRODUCER_ID_BLOCK_SIZE)


def founding(
    nodes: Sequence[internal_pb2.NodeDescriptor],
    *,
    cluster_id: bytes,
    rng: random.Random,
    now_ms: int,
    feature_level: int = NEWEST,
) -> internal_pb2.Founding | pb.Error:
    """Build the bootstrap record, choosing the voters of `__cluster` among `nodes`. Draws a `cluster_id` if empty.

    There are 1, 3 or 5 voters: as many as the nodes allow, spread over hosts and racks. Invalid arguments give an
    INVALID_REQUEST error that says what is wrong.
    """
    if not nodes:
        return _bad_founding("no nodes are named", "name at least one node")
    counts = Counter(node.node_id for node in nodes)
    if twice := sorted(node_id for node_id, count in counts.items() if count > 1):
        return _bad_founding(f"node {twice[0]} is named twice", "give every node a unique node_id")
    if 0 in counts:
        return _bad_founding("a node has node_id 0", "node ids count from 1")
    for node in nodes:
        if len(node.incarnation) != ID_BYTES:
            return _bad_founding(
                f"node {node.node_id} names no incarnation", "use nodes that are running and uninitialized"
            )
    if cluster_id and len(cluster_id) != ID_BYTES:
        return _bad_founding(f"cluster id {cluster_id.hex()} is not a UUID", f"give {ID_BYTES} bytes, or none")
    candidates = [PlacementNode(node.node_id, node.host, node.rack) for node in nodes]
    return internal_pb2.Founding(
        cluster_id=cluster_id or draw_id(rng),
        nodes=sorted(nodes, key=lambda node: node.node_id),
        voters=sorted(place(candidates, 1, voter_count(candidates), rng)[0]),
        groups_partitions=GROUPS_PARTITIONS,
        founded_at_ms=now_ms,
        feature_level=stored_level(feature_level),
    )


def found_cluster(record: internal_pb2.Founding, *, rng: random.Random) -> internal_pb2.FoundCluster:
    """Return the first command of `__cluster`. It holds the bootstrap record and the placement of `__groups`."""
    candidates = [PlacementNode(node.node_id, node.host, node.rack) for node in record.nodes]
    replicas = min(INTERNAL_REPLICAS_MAX, len(candidates))
    return internal_pb2.FoundCluster(
        founding=record,
        # for replay: a stored bootstrap record of release 0.1 gives the command that it gave then.
        quotas=pb.QuotaSettings(limits=DEFAULT_LIMITS) if record.feature_level >= FeatureLevel.SECURITY else None,
        internal_placements=_placements(candidates, record.groups_partitions, replicas, rng),
    )


def create_transactions_topic(
    catalogue: Catalogue, unfit: Collection[int], rng: random.Random, now_ms: int
) -> internal_pb2.CreateTopic:
    """Return the command that creates `__transactions`, with as many partitions as `__groups`."""
    nodes = placement_nodes(catalogue, unfit)
    partitions = len(catalogue.topics[GROUPS_TOPIC].partitions)
    return internal_pb2.CreateTopic(
        name=TRANSACTIONS_TOPIC,
        topic_id=draw_id(rng),
        placements=_placements(nodes, partitions, min(INTERNAL_REPLICAS_MAX, len(nodes)), rng),
        catalogue_version=catalogue.catalogue_version,
        created_at_ms=now_ms,
    )


def placement_nodes(catalogue: Catalogue, unfit: Collection[int] = ()) -> list[PlacementNode]:
    """Return the nodes that may take replicas, with their current replica and preferred-leader counts.

    Those that are being drained are left out.
    """
    replicas = catalogue.assignments.replicas
    leaders = catalogue.assignments.leaders
    return [
        PlacementNode(
            node.node_id,
            node.host,
            node.rack,
            replicas[node.node_id],
            leaders[node.node_id],
            fit=node.node_id not in unfit,
        )
        for node in catalogue.nodes.values()
        if node.node_id not in catalogue.draining
    ]


def draw_id(rng: random.Random) -> bytes:
    """Return a random UUID (version 4), 16 bytes."""
    return uuid.UUID(int=rng.getrandbits(128), version=4).bytes


def _placements(
    nodes: Iterable[PlacementNode], partitions: int, replicas: int, rng: random.Random
) -> list[internal_pb2.Placement]:
    return [internal_pb2.Placement(replicas=chosen) for chosen in place(nodes, partitions, replicas, rng)]


def _user_topic(catalogue: Catalogue, name: str, topic_id: bytes) -> Topic | pb.Error:
    topic = catalogue.topic(name)
    if topic is None:
        return catalogue.no_topic(name)
    if topic.internal:
        return make_error(
            pb.INVALID_REQUEST,
            f"topic {name!r} is internal",
            hint="internal topics are managed by the cluster and cannot be altered or deleted",
        )
    if topic_id and topic_id != topic.topic_id:
        return make_error(
            pb.UNKNOWN_TOPIC,
            f"topic {name!r} with id {topic_id.hex()} is gone; one with id {topic.topic_id.hex()} has that name now",
            hint="to use the current topic, retry with its id or without an id",
        )
    return topic


def _bad_founding(message: str, hint: str) -> pb.Error:
    return make_error(pb.INVALID_REQUEST, f"the cluster cannot be initialized: {message}", hint=hint)


def _plural(noun: str, count: int) -> str:
    return noun if count == 1 else f"{noun}s"


def admit_node(
    catalogue: Catalogue, found: internal_pb2.NodeDescriptor, *, alive: bool
) -> internal_pb2.AdmitNode | pb.Error | None:
    """Return the command that admits an uninitialized node to the cluster, or None if it is already admitted.

    `alive`: whether a member with this node id is running. If so, the id is taken and the result is INVALID_REQUEST.
    """
    known = catalogue.nodes.get(found.node_id)
    if known is None:
        return internal_pb2.AdmitNode(node=found)
    if known.incarnation == found.incarnation:
        return None
    if alive:
        return make_error(
            pb.INVALID_REQUEST,
            f"the uninitialized node at {found.peer_address} has node_id {found.node_id}, but a member with that id "
            f"is running at {known.peer_address}",
            hint="give every node a unique node_id",
        )
    return internal_pb2.AdmitNode(node=found, replaced_incarnation=known.incarnation)


def remove_node(catalogue: Catalogue, node_id: int) -> internal_pb2.RemoveNode | pb.Error:
    """Return the command that removes a node from the cluster for good.

    Errors: INVALID_REQUEST (the node is not a member, may still hold replicas, or is a voter of `__cluster`).
    """
    node = catalogue.nodes.get(node_id)
    if node is None:
        return unknown_node(catalogue, node_id)
    held = catalogue.held_by(node_id)
    if in_doubt := [(topic, partition) for topic, partition in held if partition.in_doubt]:
        return make_error(
            pb.INVALID_REQUEST,
            f"node {node_id} cannot be removed: it may have the only copies of partitions that are unconfirmed since "
            f"{CLUSTER_TOPIC} was recovered ({_some(in_doubt)})",
            hint="drain all permanently lost nodes and recover the partitions that have no leader; quorumlog "
            "doctor lists what remains",
        )
    if held or node_id in catalogue.voters:
        what = f"it holds replicas ({_some(held)})" if held else "it votes in the metadata group"
        under_way = " and wait until it is empty" if node_id in catalogue.draining else ""
        return make_error(
            pb.INVALID_REQUEST,
            f"node {node_id} cannot be removed: {what}",
            hint=f"drain it first: quorumlog cluster drain {node_id}{under_way}",
        )
    return internal_pb2.RemoveNode(node_id=node_id, incarnation=node.incarnation)


def _some(partitions: Sequence[tuple[Topic, Partition]]) -> str:
    return first_few([f"{topic.name} partition {partition.partition}" for topic, partition in partitions])


def unknown_node(catalogue: CatalogueState, node_id: int) -> pb.Error:
    """Return the error for a node that is not a member of the cluster."""
    members = ", ".join(map(str, sorted(catalogue.nodes)))
    return make_error(pb.INVALID_REQUEST, f"node {node_id} is not a member", hint=f"the members are {members}")
