"""Topics, schedules and delayed messages as JSON objects."""

from collections.abc import Mapping
from dataclasses import asdict
from fractions import Fraction

from quorumlog.common.amqp.arguments import age_ms
from quorumlog.common.units import PERIOD_CONFIGS, in_words
from quorumlog.descriptions import TopicDescription, TopicHolders
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import DelayedMessage, Schedule
from quorumlog.tools.notation.text import shortened

_AMQP_PERIODS = ("message-ttl", "expires", "x-message-ttl", "x-expires")
_AMQP_AGES = ("max-age", "x-max-age")


def periods_in_words(settings: Mapping[str, object]) -> dict[str, str]:
    """Return in words the periods among a topic's configs, a policy's keys or an AMQP queue's arguments."""
    words = {}
    for name, value in settings.items():
        if name in _AMQP_AGES:
            words[name] = in_words(Fraction(age_ms(value), 1000))
        elif name in (*PERIOD_CONFIGS, *_AMQP_PERIODS) and str(value).isdecimal():
            words[name] = in_words(Fraction(int(str(value)), 1000))
    return words


def periods_text(settings: Mapping[str, object]) -> str:
    """Return "; retention.ms is 7 days" for each period among the settings, to end an answer with."""
    return "".join(f"; {name} is {words}" for name, words in periods_in_words(settings).items())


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
        "in_words": periods_in_words(one.configs),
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


def header_previews(record: pb.Record) -> list[str]:
    """Return the start of each header of a schedule's record, as NAME=VALUE."""
    return [f"{shortened(one.name.encode())}={shortened(one.value)}" for one in record.headers]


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


def archived_json(archived: Mapping[int, range] | None) -> dict[str, object]:
    """Return the key that a topic's description has for the offsets that only an archive has. None means unknown."""
    rows = [
        {"partition": number, "first_offset": offsets.start, "end_offset": offsets.stop}
        for number, offsets in (archived or {}).items()
    ]
    return {"archived": None if archived is None else rows}
