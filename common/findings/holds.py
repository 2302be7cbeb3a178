"""The words for a reader that holds records, and for ending that. Errors, findings and commands share them."""

import shlex
from typing import Final

from quorumlog.common.mqtt_readers import end_command
from quorumlog.proto import client_pb2 as pb

KIND_NAMES: Final = {
    pb.READER_GROUP: "group",
    pb.READER_SHARE_GROUP: "share group",
    pb.READER_QUEUE: "queue",
    pb.READER_ARCHIVE: "archive",
    pb.READER_MQTT_SESSION: "MQTT session",
    pb.READER_MQTT_SHARE: "shared subscription",
}
CAUSE_NAMES: Final = {
    pb.HELD_FROM_AGE: "age",
    pb.HELD_FROM_QUEUE: "queue",
    pb.HELD_FROM_ARCHIVER: "archiver",
    pb.HELD_FROM_MIRROR: "mirror",
}
DELETERS: Final = {
    pb.HELD_FROM_AGE: "that are older than seven days",
    pb.HELD_FROM_QUEUE: "that its queue has settled",
    pb.HELD_FROM_ARCHIVER: "that are archived",
    pb.HELD_FROM_MIRROR: "that the mirror's source has deleted",
}
"""By cause: completes "records ..."."""


def reader_named(kind: pb.ReaderKind.ValueType, name: str) -> str:
    """Such as "group 'billing'". The name is empty for a user who may not see it."""
    return f"{KIND_NAMES[kind]} {name!r}" if name else f"some {KIND_NAMES[kind]}, which this user may not describe,"


def release_command(kind: pb.ReaderKind.ValueType, name: str, topic: str) -> str:
    """The command that gives up what a reader has not read of a topic; empty without a name."""
    if not name:
        return ""
    if kind == pb.READER_MQTT_SESSION:
        return end_command(name)
    verbs = {pb.READER_QUEUE: "queue delete", pb.READER_MQTT_SHARE: "queue purge"}.get(kind, "group delete")
    # A group may be at work on other topics, in which it must keep its position.
    options = [f"--topic={topic}"] if kind in (pb.READER_GROUP, pb.READER_SHARE_GROUP) else []
    arguments = [*options, "--", name] if name.startswith("-") else [name, *options]
    return f"quorumlog {verbs} {shlex.join(arguments)}"
