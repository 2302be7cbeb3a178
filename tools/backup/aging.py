"""Finds what would expire right after a restore, before anybody could look."""

from collections.abc import Iterator, Sequence
from typing import Final

from quorumlog.common.mirrors.configs import SHORT_RETENTION_MS
from quorumlog.common.text import first_few
from quorumlog.common.topic_defaults import DEFAULT_RETENTION_MS
from quorumlog.proto.backup_pb2 import ImportTopic
from quorumlog.tools.backup.store import BackupError

_KEEP_ALL: Final = "--config retention.ms=-1"


def check_retention(planned: Sequence[ImportTopic]) -> list[str]:
    """Return warnings about retention. Raises BackupError if it would undo the restore within an hour.

    A topic with a short retention does not block the restore of others: it may be one of hundreds, after a disaster.
    """
    retention_ms = {one.create.name: limit for one in planned if (limit := _retention_ms(one)) is not None}
    short_ms = {name: limit for name, limit in retention_ms.items() if limit < SHORT_RETENTION_MS}
    if short_ms and len(short_ms) == len(planned):
        message = f"retention would empty {first_few(list(map(repr, short_ms)))} within an hour; nothing was changed"
        raise BackupError(message, hint=f"choose a retention, as with {_KEEP_ALL}")
    return [
        f"warning: topic {name!r} deletes its records {limit} ms after the restore; "
        f"to keep them: quorumlog topic alter {name} -c retention.ms=-1"
        for name, limit in short_ms.items()
    ]


def time_to_live_notes(planned: Sequence[ImportTopic]) -> Iterator[str]:
    """A time-to-live is a deadline for the work, so a restore does not extend it."""
    if names := [repr(queue.name) for one in planned for queue in one.queues if queue.policy.HasField("ttl_ms")]:
        yield (
            f"warning: the time-to-live in {first_few(names)} counts from when each message was sent; "
            "to read expired ones, restore their queue with --queue and --as"
        )


def _retention_ms(topic: ImportTopic) -> int | None:
    """None if nothing is deleted by age."""
    configs = topic.create.configs
    if configs.get("cleanup.policy") == "compact" or any(queue.owns_topic for queue in topic.queues):
        return None
    setting = configs.get("retention.ms", str(DEFAULT_RETENTION_MS))
    return int(setting) if setting.isdecimal() else None
