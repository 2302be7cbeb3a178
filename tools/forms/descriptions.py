"""Topics, schedules and delayed messages as JSON objects."""

from dataclasses import asdict

from quorumlog.descriptions import TopicDescription, TopicHolders
from quorumlog.records import DelayedMessage, Schedule


def topic_json(one: TopicDescription) -> dict[str, object]:
    """Return a topic with stable keys; `config_entries` is filled by `describe` alone."""
    return {
        "topic": one.name,
        "topic_id": one.topic_id.hex(),
        "partitions": [
            {
                "partition": part.partition,
                "leader": part.leader,
                "leader_address": part.leader_address or None,
                "leader_epoch": part.leader_epoch,
                "replicas": list(part.replicas),
            }
            for part in one.partitions
        ],
        "configs": dict(one.configs),
        "config_entries": [
            {"name": entry.name, "value": entry.value, "is_default": entry.is_default, "help": entry.help}
            for entry in one.config_entries
        ],
    }


def schedule_json(one: Schedule) -> dict[str, object]:
    """Return a schedule with stable keys."""
    last_run = one.last_run and one.last_run.isoformat()
    return one._asdict() | {
        "next_run": one.next_run.isoformat(),
        "last_run": last_run,
        "paused": one.paused,
        "suspended": one.suspended,
        "skip_if_pending": one.skip_if_pending,
        "skipped": one.skipped,
        "owner": one.owner,
    }


def delayed_json(one: DelayedMessage) -> dict[str, object]:
    """Return a delayed message without its key, value and headers."""
    place = {"handle": one.handle, "topic": one.topic, "partition": one.partition}
    return place | {"due": one.due.isoformat(), "readable": one.readable}


def holders_json(found: TopicHolders) -> dict[str, object]:
    """Return the keys that a topic's description has for its holders."""
    return {
        "holders": [asdict(one) | {"partitions": list(one.partitions)} for one in found.holders],
        "holders_unknown_in": list(found.unknown_partitions),
    }
