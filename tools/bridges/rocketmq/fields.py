"""Reads the names, tag expressions, times and counts of requests. Bad ones raise Refused."""

import re
from typing import Final

from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.proto.names import DEAD_SUFFIX, NAME_CHARACTERS_MAX, NameInvalid, check_group_name, check_topic_name
from quorumlog.proto.queue_headers import TAGS_MAX
from quorumlog.tools.bridges.rocketmq.status import Refused

DEAD_PREFIX: Final = "%DLQ%"
BATCH_MAX: Final = 1024
YEAR_MS: Final = 365 * 24 * 3600 * 1000
LEASE_MS_MIN: Final = 100
_NOT_IN_TAGS: Final = re.compile(r"[|\x00-\x1f\x7f-\x9f]")
_TIME_MS_MAX: Final = 253_402_300_799_000
"""The end of the year 9999. Java's client throws on later times."""


def topic_of(name: mq.Name) -> str:
    """Return the cluster's name of a topic."""
    topic = _with_dots(name)
    if name.text.startswith(DEAD_PREFIX):
        topic = dead_letters_of(topic[len(DEAD_PREFIX) :])
    try:
        check_topic_name(topic)
    except NameInvalid as error:
        raise Refused(mq.ILLEGAL_TOPIC, error.message, error.hint) from None
    return topic


def group_of(name: mq.Name) -> str:
    """Return the cluster's name of a consumer group."""
    try:
        check_group_name(group := _with_dots(name))
    except NameInvalid as error:
        raise Refused(mq.ILLEGAL_CONSUMER_GROUP, error.message, error.hint) from None
    return group


def _with_dots(name: mq.Name) -> str:
    """RocketMQ allows `%` but no dot, and quorumlog the reverse."""
    if name.namespace:
        raise Refused(mq.UNSUPPORTED, "namespaces are not supported", "leave it empty, and prefix the names instead")
    return name.text.replace("%", ".")


def dead_letters_of(group: str) -> str:
    """Return the name of a group's dead-letter queue, which differs from that of a queue named like the group."""
    return f"{group}.rocketmq{DEAD_SUFFIX}"


def is_tag(text: str) -> bool:
    """Whether `text` is a valid RocketMQ message tag."""
    return bool(text.strip()) and not _NOT_IN_TAGS.search(text)


def tags_of(given: mq.Filter) -> list[str]:
    """Return the sorted tags of an expression such as `a || b`; none for all messages."""
    if given.language not in (mq.Filter.NO_LANGUAGE, mq.Filter.TAG):
        raise Refused(mq.ILLEGAL_FILTER_EXPRESSION, "SQL filters are not supported", "filter by tags, as in 'a || b'")
    if given.text.strip() in ("", "*"):
        return []
    tags = {part.strip() for part in given.text.split("||", TAGS_MAX - 1)} - {""}
    # As in RocketMQ, a `*` among other tags is a plain tag.
    if tags <= {"*"} or not all(is_tag(tag) and len(tag) <= NAME_CHARACTERS_MAX for tag in tags):
        hint = f"use '*' alone, or up to {TAGS_MAX} tags of up to {NAME_CHARACTERS_MAX} characters, as in 'a || b'"
        raise Refused(mq.ILLEGAL_FILTER_EXPRESSION, f"{given.text[:100]!r} is not a tag expression", hint)
    return sorted(tags)


def check_batch(count: int) -> None:
    """Refuse a request with no entries or too many."""
    if not 0 < count <= BATCH_MAX:
        raise Refused(mq.BAD_REQUEST, f"a batch of {count} messages is not possible", f"use 1 to {BATCH_MAX}")


def lease_ms_of(time: mq.Time, least_ms: int = LEASE_MS_MIN) -> int:
    """Return an invisible duration."""
    if not least_ms <= (lease_ms := to_ms(time)) <= YEAR_MS:
        message = f"an invisible duration of {lease_ms} ms is not possible"
        raise Refused(mq.ILLEGAL_INVISIBLE_TIME, message, f"use {least_ms} ms to one year")
    return lease_ms


def to_ms(time: mq.Time) -> int:
    """Return a time or duration in milliseconds."""
    return time.seconds * 1000 + time.nanos // 1_000_000


def from_ms(milliseconds: int) -> mq.Time:
    """Return the nearest time or duration that clients accept."""
    seconds, rest = divmod(min(max(milliseconds, 0), _TIME_MS_MAX), 1000)
    return mq.Time(seconds=seconds, nanos=rest * 1_000_000)
