"""Tells a service that is down from a program that takes a new random name at each start, and never returns."""

import re
from enum import IntEnum
from typing import Final

from quorumlog.node.groups.group import Group
from quorumlog.proto.findings.archives import is_archive_group

BRIEF_HOURS: Final = 24
"""A reader that was in use for longer is taken for a service, unless its name is generated."""
NEARLY: Final = 6 / 7
"""Of the offsets' retention."""

_GENERATED: Final = re.compile(
    r"""
    [0-9a-f]{8}[-_][0-9a-f]{4}[-_][0-9a-f]{4}[-_][0-9a-f]{4}[-_][0-9a-f]{12}  # a UUID
    | [0-9]{9}  # a time or a random number; a date has only eight digits
    | (?<![0-9a-z]) (?=[0-9]*[a-f]) (?=[a-f]*[0-9]) [0-9a-f]{8,} (?![0-9a-z])  # a word of hex digits
    | ^console-consumer-[0-9]+$  # Kafka's tool
    """,
    re.IGNORECASE | re.VERBOSE,
)


class Standing(IntEnum):
    """What a filling disk may do about a reader's overdue records. The numbers are sent to peers."""

    FIRM = 0
    """They stay, and their topic refuses writes."""
    UNPROVEN = 1
    """It looks like a throw-away one, but may yet resume. They stay, and their topic takes writes."""
    THROW_AWAY = 2
    """The reader is ended."""


def has_generated_part(name: str) -> bool:
    """Whether a program seems to have made up a part of the name."""
    return _GENERATED.search(name) is not None


def standing_of(group: Group, hours: int, retention_hours: int) -> Standing:
    """Judge a group. `hours` is the clock of `GroupsState`, and `retention_hours` the retention of offsets."""
    if group.is_kept or is_archive_group(group.name):
        return Standing.FIRM
    is_generated = has_generated_part(group.name)
    was_brief = group.joined_hour is not None and group.last_active_hour - group.joined_hour < BRIEF_HOURS
    if group.has_expired(hours, retention_hours):
        return Standing.THROW_AWAY if is_generated or was_brief else Standing.FIRM
    if not is_generated:
        # The groups' clock loses time at each change of coordinator, so records are overdue before their group expires.
        is_nearly_expired = group.has_expired(hours, int(NEARLY * retention_hours))
        return Standing.UNPROVEN if was_brief and is_nearly_expired else Standing.FIRM
    is_long_running = group.joined_hour is not None and hours - group.joined_hour > BRIEF_HOURS
    # Members that never commit keep their position to themselves. Such a group would hold everything while it runs.
    never_commits = group.size > 0 and is_long_running and not (group.offsets or group.share)
    return Standing.THROW_AWAY if never_commits else Standing.UNPROVEN
