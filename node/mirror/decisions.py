"""Which topics a mirror may create, and who may write to them."""

from collections.abc import Mapping
from copy import copy

from quorumlog.common.mirrors.health import RETENTION
from quorumlog.node.metadata.configs import validate_configs
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.queues import PlaceTopic
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ClusterCommand, MirrorProgress, UpdateMirror
from quorumlog.proto.mirror_pb2 import ChangeMirrorRequest, SourceRange


def decide(
    catalogue: CatalogueState, request: ChangeMirrorRequest, place: PlaceTopic, now_ms: int
) -> ClusterCommand | pb.Error | None:
    """The command for a request; None if there is nothing to do."""
    request.DiscardUnknownFields()  # they would stop every replica of `__cluster`
    if request.HasField("update"):
        request.update.now_ms = now_ms
        if request.HasField("overrides"):
            _drop_unset_overrides(catalogue, request.update, request.overrides.values)
        if catalogue.feature_level < FeatureLevel.MIRRORED_ARCHIVES:  # until 0.10
            for change in request.update.topics:
                if change.report.details.archive_id:
                    change.report.details.ClearField("archive_id")
        return ClusterCommand(update_mirror=request.update)
    wanted = request.create.topic
    mirror = request.create.mirror
    if not mirror.name:
        return make_error(pb.INVALID_REQUEST, "the request names no mirror", hint="use quorumlog mirror run")
    if (known := catalogue.topic(wanted.name)) is not None:
        if known.mirror is not None and known.mirror.name == mirror.name:
            return None
        message = f"topic {wanted.name!r} exists here, and does not belong to mirror {mirror.name!r}"
        hint = f"leave it out with --exclude; or save what only it has, and run: quorumlog topic delete {wanted.name}"
        return make_error(pb.TOPIC_EXISTS, message, hint=hint)
    if isinstance(topic := place(wanted), pb.Error):
        return topic
    topic.mirror.CopyFrom(mirror)
    return None if wanted.validate_only else ClusterCommand(create_topic=topic)


def _drop_unset_overrides(catalogue: CatalogueState, update: UpdateMirror, overrides: Mapping[str, str]) -> None:
    """A report puts a retention into effect only if the topic has the sender's value. Another run may have set the
    source's since.
    """
    valid = validate_configs({name: overrides[name] for name in RETENTION.intersection(overrides)})
    limits = {} if isinstance(valid, pb.Error) else valid
    for change in update.topics:
        if (topic := catalogue.topic_by_id(change.topic_id)) is not None and topic.mirror is not None:
            is_set = {name for name, _ in limits.items() & topic.configs.items()}.union(topic.mirror.own_configs)
            for name in RETENTION.intersection(change.report.details.overrides) - is_set:
                change.report.details.overrides.remove(name)


def refuse_write(topic: Topic, replica: Replica) -> pb.Error | None:
    """Why clients may not write. The partition's own log knows of a promotion before the node's metadata does."""
    progress = None if replica.partition is None else replica.partition.mirror
    if topic.mirror is None or topic.mirror.promoted or (progress is not None and progress.HasField("promoted_at")):
        return None
    hint = f"write to the source, or run: quorumlog mirror promote {topic.mirror.name} {topic.name}"
    return make_error(pb.INVALID_REQUEST, f"topic {topic.name!r} is a read-only mirror", hint=hint)


def progress_with(known: MirrorProgress | None, source: SourceRange, end: int, topic: Topic) -> MirrorProgress:
    """The progress to store before `source` is appended to a log that ends at `end`."""
    progress = MirrorProgress(counted_to=source.log_start_offset) if known is None else copy(known)
    if source.end_offset > end:
        progress.source_epoch = source.epoch
    start = min(source.log_start_offset, source.batches[0].base_offset if source.batches else source.end_offset)
    missed = start - max(end, progress.counted_to)
    if missed > 0 and topic.configs.get("cleanup.policy") != "compact":  # compaction moves the start too
        progress.missed += missed
        progress.counted_to = start
    return progress
