"""Which changes are allowed to a topic that is *served*: whose older records the nodes read from an archive.

Its groups no longer keep records in the cluster. So nothing may end the serving by accident, and no config may promise
what only the archiver can do.
"""

from collections.abc import Mapping
from typing import Final

from quorumlog.common.findings.archives import ARCHIVE_ID, REMOTE_STORAGE, stop_serving_command
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.metadata.topics import Topic
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import TopicMirror

_CONSENT: Final = "remote.log.delete.on.disable"
_OPTIONS: Final = {
    "retention.ms": "--keep",
    "retention.bytes": "--keep",
    "local.retention.ms": "--local",
    "local.retention.bytes": "--local",
}
"""The archiver's option that does the job of each config."""


def how_to_serve(topic: str) -> str:
    """The steps after which the nodes serve a topic's archive."""
    return (
        "set `archive` to a folder or s3://BUCKET/PREFIX on every node, and keep "
        f"`quorumlog archive run PLACE {topic} --local 1d` running, which turns it on"
    )


def refuse_new_served(name: str, configs: Mapping[str, str]) -> pb.Error | None:
    """A topic that does not exist yet has no archive."""
    if configs.get(REMOTE_STORAGE) == "true" or ARCHIVE_ID in configs:
        return _needs_archiver(name, f"create the topic without it, {how_to_serve(name)}")
    return None


def settle_serving(topic: Topic, request: pb.AlterTopicRequest, wanted: Mapping[str, str]) -> dict[str, str] | pb.Error:
    """Return the configs to store, given the valid ones that `request` would lead to.

    The caller has checked that every node reads an archive that the request names.
    """
    configs = dict(wanted)
    archive_id = configs.get(ARCHIVE_ID) or topic.configs.get(ARCHIVE_ID)
    if archive_id is None:
        is_turned_on = configs.get(REMOTE_STORAGE) == "true" and topic.configs.get(REMOTE_STORAGE) != "true"
        return _needs_archiver(topic.name, how_to_serve(topic.name)) if is_turned_on else configs
    if REMOTE_STORAGE in request.set and configs[REMOTE_STORAGE] == "false":
        if configs.get(_CONSENT) != "true":
            message = f"consumers of topic {topic.name!r} would skip the records that only its archive has"
            return make_error(pb.INVALID_CONFIG, message, hint=f"to accept that, also set {_CONSENT}=true")
        configs.pop(ARCHIVE_ID, None)
        return configs
    # A reset keeps both, because Kafka's tools reset every config that they do not name.
    configs[ARCHIVE_ID] = archive_id
    configs[REMOTE_STORAGE] = "true"
    way_out = f"to do without the archive: {stop_serving_command(topic.name)}"
    if is_compacted(configs):
        message = f"topic {topic.name!r} is served from an archive, which cannot be compacted"
        return make_error(pb.INVALID_CONFIG, message, hint=way_out)
    for name, option in _OPTIONS.items():
        if name in request.set and int(configs[name]) >= 0 and configs[name] != topic.configs.get(name):
            message = f"topic {topic.name!r} is served from an archive, so its archiver deletes records, and not {name}"
            return make_error(pb.INVALID_CONFIG, message, hint=f"use quorumlog archive run {option}; {way_out}")
    return configs


def awaits_archive(topic: Topic) -> bool:
    """Whether a mirror's copy lacks older records that its source serves from an archive, and is not served itself."""
    if topic.mirror is None or not _may_be_served(topic.configs):
        return False
    return ARCHIVE_ID in topic.mirror.report.configs_not_copied


def with_source_archive(configs: Mapping[str, str], mirror: TopicMirror) -> dict[str, str]:
    """The configs of a copy that is promoted: it is served from the archive that its source was."""
    archive_id = mirror.report.details.archive_id
    if not archive_id or not _may_be_served(configs):
        return dict(configs)
    return {**configs, ARCHIVE_ID: archive_id, REMOTE_STORAGE: "true"}


def _may_be_served(configs: Mapping[str, str]) -> bool:
    return ARCHIVE_ID not in configs and configs.get(REMOTE_STORAGE) != "false" and not is_compacted(configs)


def _needs_archiver(topic: str, hint: str) -> pb.Error:
    message = f"{REMOTE_STORAGE}=true alone would move no record of topic {topic!r} off the nodes' disks"
    return make_error(pb.INVALID_CONFIG, message, hint=hint)
