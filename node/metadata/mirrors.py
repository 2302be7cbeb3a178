"""Applies a mirror's reports and promotions, and restricts changes to mirrored topics.

A mirror copies topics from a source cluster. Promotion ends the copying.
"""

from collections.abc import Collection, Iterable, Mapping
from copy import copy
from dataclasses import replace

from quorumlog.common.mirrors.configs import COPIED
from quorumlog.common.mirrors.health import RETENTION, suspended_retention
from quorumlog.node.metadata.changes import CatalogueChange
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.served_archives import with_source_archive
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.stored import sorted_configs
from quorumlog.node.metadata.topics import Topic
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import AlterTopic, TopicMirror, UpdateMirror


def update_mirror(catalogue: CatalogueState, command: UpdateMirror) -> CatalogueChange:
    """Apply a mirror's report or promotion.

    The metadata version is not raised: reports come every few seconds, and would invalidate other pending changes.
    """
    retained = []
    for change in command.topics:
        topic = catalogue.topic_by_id(change.topic_id)
        if topic is None or topic.mirror is None:
            continue
        mirror = copy(topic.mirror)
        if mirror.promoted:
            if change.HasField("diverged"):
                mirror.diverged = change.diverged
                mirror.contact_ms = command.now_ms
                mirror.report.CopyFrom(change.report)
            catalogue.topics[topic.name] = replace(topic, mirror=None if change.forget else mirror)
            continue
        if change.HasField("report") and change.report.answers >= mirror.report.answers:
            mirror.report.CopyFrom(change.report)
        if change.contact:
            mirror.contact_ms = command.now_ms
        mirror.asked += change.ask
        mirror.promoted = change.promoted_partitions == len(topic.partitions)
        mirror.promoting = (mirror.promoting or change.promoting) and not mirror.promoted
        # Retention was suspended until now. If the source has been down for long, it would delete everything at once.
        restarts_age = mirror.promoted and catalogue.feature_level >= FeatureLevel.RESTORED_AGE  # for replay
        restored_at_ms = command.now_ms if restarts_age else topic.restored_at_ms
        configs = sorted_configs(with_source_archive(topic.configs, mirror)) if mirror.promoted else topic.configs
        catalogue.topics[topic.name] = replace(topic, configs=configs, mirror=mirror, restored_at_ms=restored_at_ms)
        if suspended_retention(topic.mirror) != suspended_retention(mirror):
            retained.append(topic)
    return CatalogueChange(retained=tuple(retained))


def with_own_configs(mirror: TopicMirror | None, names: Iterable[str]) -> TopicMirror | None:
    if (mirror := copy(mirror)) is not None:
        mirror.own_configs[:] = names
    return mirror


def in_effect(configs: Mapping[str, str], mirror: TopicMirror | None) -> dict[str, str]:
    """A topic's configs, without the limits that wait for its promotion."""
    suspended = () if mirror is None else suspended_retention(mirror)
    return {**configs, **dict.fromkeys(suspended, "-1")}


def handed_back(configs: Mapping[str, str], mirror: TopicMirror, reset: Iterable[str]) -> dict[str, str]:
    """The own configs that keep their values after a reset, until the mirror sets them.

    Otherwise the default would apply meanwhile, and the default retention could delete records.
    """
    managed = {*COPIED, *mirror.report.details.overrides}
    return {name: configs[name] for name in managed.intersection(mirror.own_configs, reset, configs)}


def alter_mirrored(
    catalogue: CatalogueState,
    request: pb.AlterTopicRequest,
    command: AlterTopic,
    *,
    by_mirror: bool,
    overrides: Collection[str] | None,
) -> AlterTopic | pb.Error:
    """Adjust or refuse a config change to a mirrored topic.

    `own_configs` lists the configs that an operator has set on this cluster. The mirror must not overwrite them.
    """
    topic = catalogue.topics[command.name]
    if (mirror := topic.mirror) is None or mirror.promoted:
        return command
    own = set(mirror.own_configs)
    if by_mirror:
        # The source's retention must not take the place of one that another run has put into effect.
        overridden = RETENTION.intersection(mirror.report.details.overrides) - own
        if overrides is not None and (foreign := overridden.difference(overrides)):
            message = f"another run of mirror {mirror.name!r} sets {min(foreign)} of topic {topic.name!r}"
            return make_error(pb.INVALID_CONFIG, message, hint="stop one of them, or give both the same --config")
        command.configs.update({name: topic.configs[name] for name in own & topic.configs.keys()})
        command.own_configs.extend(sorted(own))
        return command
    if not mirror.report.HasField("details"):
        # That release calls AlterTopic as an operator does. The source's values would pass for the operator's.
        message = f"mirror {mirror.name!r} was last run by release 0.3, so topic {topic.name!r} cannot be altered"
        return make_error(pb.UNSUPPORTED_VERSION, message, hint="start quorumlog mirror run of this release first")
    managed = {*COPIED, *mirror.report.details.overrides}
    refused = managed.intersection(request.reset, topic.configs) - own - set(request.set)
    command.configs.update(handed_back(topic.configs, mirror, request.reset))
    hint = "give it a value instead, or change it at the source"
    if command.configs.get("cleanup.policy", "delete") != topic.configs.get("cleanup.policy", "delete"):
        refused = {"cleanup.policy"}
        hint = "change it at the source, or after quorumlog mirror promote"
    command.own_configs.extend(sorted(own.difference(request.reset).union(request.set)))
    if refused:
        message = f"mirror {mirror.name!r} copies {min(refused)} of topic {topic.name!r} from its source"
        return make_error(pb.INVALID_CONFIG, message, hint=hint)
    return command


def refuse_more_partitions(topic: Topic) -> pb.Error | None:
    """Refuse to add partitions to a mirrored topic: keys would map to other partitions than at the source."""
    if (mirror := topic.mirror) is None or mirror.promoted:
        return None
    message = f"mirror {mirror.name!r} copies the partitions of topic {topic.name!r} from its source"
    return make_error(pb.INVALID_REQUEST, message, hint="add them at the source, or after quorumlog mirror promote")
