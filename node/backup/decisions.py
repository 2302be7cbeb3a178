"""Decisions of the leader of `__cluster` about a restore."""

from quorumlog.node.amqp import decisions as amqp
from quorumlog.node.amqp import streams
from quorumlog.node.amqp.errors import AmqpError
from quorumlog.node.amqp.policies import put_queue, queue_under
from quorumlog.node.metadata.changes import Decision
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.permissions import is_known
from quorumlog.node.metadata.queues import PlaceTopic, create_queue, with_defaults
from quorumlog.node.metadata.share_groups import check_configs
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import ID_BYTES
from quorumlog.node.security import decisions as security
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.backup_pb2 import ImportClusterRequest, ImportSettings, ImportTopic
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import (
    AmqpRequest,
    ChangeAmqp,
    ChangeQueues,
    ClusterCommand,
    FinishRestore,
    ShareGroupRequest,
)


def decide(
    catalogue: CatalogueState, request: ImportClusterRequest, place: PlaceTopic, certificates: bool, now_ms: int
) -> Decision:
    """The command for a request; None if there is nothing to do. `certificates` is as in `security.decide`."""
    ids = request.reserve_ids
    match request.WhichOneof("step") if request.backup_id else None:
        case "reserve_ids" if max(ids.next_producer_id, ids.catalogue_version) < 1 << 62:
            return ClusterCommand(reserve_ids=ids)
        case "topic" if len(request.topic.topic_id) == ID_BYTES:
            return _topic(catalogue, request.backup_id, request.topic, place)
        case "attach" if request.attach.topic:
            return _attach(catalogue, request.attach, place)
        case "amqp":
            return _topology(catalogue, request.amqp, place)
        case "finish":
            return _finish(catalogue, request.backup_id, request.finish, certificates, now_ms)
        case "check":
            decision = _finish(catalogue, request.backup_id, request.check, certificates, now_ms)
            return decision if isinstance(decision, pb.Error) else None
        case _:
            return make_error(pb.INVALID_REQUEST, "the request is malformed", hint="use quorumlog backup restore")


def _finish(
    catalogue: CatalogueState, backup_id: bytes, settings: ImportSettings, certificates: bool, now_ms: int
) -> Decision:
    finish = FinishRestore(backup_id=backup_id, quotas=settings.quotas, now_ms=now_ms)
    for configs in settings.group_configs:
        if configs.group not in catalogue.group_configs:
            if error := check_configs(catalogue, ShareGroupRequest(group=configs.group, set=configs.values)):
                return error
            finish.group_configs.append(configs)
    if isinstance(
        change := security.decide(catalogue.security, settings.security, certificates=certificates), pb.Error
    ):
        return change
    if catalogue.feature_level >= FeatureLevel.DISOWNING:  # until 0.10
        # A name that this cluster knows stands for its own user, whose timers must go on.
        known_ms = catalogue.security.disowned_ms
        newer = (one for one in settings.disowned if one.deleted_ms > known_ms.get(one.name, 0))
        change.disowned.extend(one for one in newer if not is_known(catalogue, one.name))
    if change.version != catalogue.security.version or change.disowned:
        change.version = catalogue.security.version + 1
        change.secret = settings.secret
        finish.security.CopyFrom(change)
    return catalogue.quotas.check(settings.quotas) or ClusterCommand(finish_restore=finish)


def _topic(catalogue: CatalogueState, backup_id: bytes, wanted: ImportTopic, place: PlaceTopic) -> Decision:
    if (known := catalogue.topic_by_id(wanted.topic_id)) is not None:
        return None if known.restoring == backup_id else make_error(pb.TOPIC_EXISTS, f"topic {known.name!r} exists")
    if isinstance(topic := place(wanted.create), pb.Error):
        return topic
    # Ids are kept: the handles of delayed messages contain the topic's, and dead letters their queue's.
    topic.topic_id = wanted.topic_id
    topic.restoring = backup_id
    change = ChangeQueues(catalogue_version=catalogue.catalogue_version, topics=[topic], put=wanted.queues)
    replaced_queues: set[str] = set()
    if (replaced := catalogue.topic(topic.name)) is not None:  # `place` has checked that it is the one to replace
        change.replaced_topics.add(name=replaced.name, topic_id=replaced.topic_id)
        change.topics[0].catalogue_version += 1  # the deletion comes first, and raises it
        replaced_queues = {queue.name for queue in catalogue.queues_of(replaced.topic_id)}
    taken = {queue.queue_id for queue in catalogue.queues.values()}
    for new_id, queue in enumerate(change.put, catalogue.catalogue_version + 1):
        is_queue = queue.name in catalogue.queues and queue.name not in replaced_queues
        if is_queue or queue.name in catalogue.amqp.streams:
            return make_error(pb.QUEUE_EXISTS, f"queue {queue.name!r} already exists")
        queue.topic = topic.name
        queue.topic_id = topic.topic_id
        queue.ClearField("key_placement")  # the partitions were saved at other moments than the metadata
        if not queue.queue_id:
            queue.policy.CopyFrom(with_defaults(queue.name, queue.policy))
        if not queue.queue_id or queue.queue_id in taken:
            queue.queue_id = new_id
    return None if wanted.create.validate_only else ClusterCommand(change_queues=change)


def _attach(catalogue: CatalogueState, wanted: pb.CreateQueueRequest, place: PlaceTopic) -> Decision:
    if (known := catalogue.queues.get(wanted.name)) is not None and known.topic == wanted.topic:
        return None
    change = create_queue(catalogue, wanted, place)
    return change if isinstance(change, pb.Error) else ClusterCommand(change_queues=change)


def _stored_id(catalogue: CatalogueState, queue: pb.AmqpQueue) -> int:
    """The id of what holds a restored AMQP queue's messages; 0 if that is missing. Raises AmqpError."""
    stored = catalogue.queues.get(queue.stored_as)
    topic = catalogue.topic(queue.stored_as)
    if not queue.stream:
        return 0 if stored is None else stored.queue_id
    if topic is None or topic.name in catalogue.amqp.streams:
        return 0
    if stored is not None or len(topic.partitions) > 1 or not (topic.restoring or topic.mirror):
        raise streams.name_taken(topic.name)
    return streams.queue_id_of(topic.topic_id)


def _topology(catalogue: CatalogueState, wanted: pb.AmqpTopology, place: PlaceTopic) -> Decision:
    change = ChangeAmqp(version=catalogue.amqp.version)
    try:
        for queue in wanted.queues:
            queue_id = _stored_id(catalogue, queue)
            if queue_id and (queue.vhost, queue.name) not in catalogue.amqp.queues:
                # An auto-delete queue waits for its first consumer again.
                queue.queue_id = queue_id
                queue.had_consumer = False
                restored = queue_under(catalogue.amqp.policies_of(queue.vhost).values(), queue)
                if queue.stream:  # a lower limit would delete what was just restored
                    change.put.queues.append(restored)
                    streams.follow_policy(catalogue, queue, restored, change, only_raise=True)
                else:
                    put_queue(catalogue, queue, restored, change)
        for request in (
            *(AmqpRequest(create_vhost=vhost) for vhost in wanted.vhosts),
            *(AmqpRequest(create_vhost=vhost, default_queue_type="quorum") for vhost in wanted.quorum_vhosts),
            *(AmqpRequest(create_vhost=one.vhost, vhost_metadata=one) for one in wanted.vhost_metadata),
            *(AmqpRequest(set_policy=policy) for policy in wanted.policies),
            *(AmqpRequest(declare_exchange=exchange) for exchange in wanted.exchanges if exchange.name),
            *(AmqpRequest(bind=binding) for binding in wanted.bindings),
        ):
            if (decided := amqp.decide(catalogue, request, place)) is not None:
                change.MergeFrom(decided)
    except AmqpError as error:
        return make_error(pb.INVALID_CONFIG, error.message, hint="remove the cause, and run the restore again")
    return ClusterCommand(change_amqp=change) if change.HasField("put") else None
