"""Tells a service that is down from a program that takes a new random name at each start, and never returns."""

import re
from enum import IntEnum
from typing import Final

from quorumlog.common.findings.archives import is_archive_group
from quorumlog.node.groups.group import Group
from quorumlog.proto.internal_pb2 import GroupCommand

PRESENT_HOURS: Final = 24
"""A reader that commits without being a member, as Flink does, counts as present for this long."""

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
    """Whether a reader's hold is firm, or soft and why. A soft one gives way to a filling disk. Sent to peers."""

    FIRM = 0
    """The position of a lasting or present reader."""
    NO_POSITION = 1
    """Such a reader, in a partition in which it has no position."""
    THROW_AWAY = 2
    """A throw-away reader that has left."""


def has_generated_part(name: str) -> bool:
    """Whether a program seems to have made up a part of the name."""
    return _GENERATED.search(name) is not None


def standing_of(group: Group, hours: int) -> Standing:
    """The standing of a group's positions. `hours` is the clock of `GroupsState`."""
    if group.is_kept or group.size or group.transactions.open or _commits_from_outside(group, hours):
        return Standing.FIRM
    return Standing.THROW_AWAY if has_generated_part(group.name) and not is_archive_group(group.name) else Standing.FIRM


def continues(group: Group, command: GroupCommand, hours: int) -> bool:
    """Whether a command shows that somebody goes on from where another has been, as in a rolling deployment."""
    match command.WhichOneof("command"):
        case "add_member" if group.share:
            # Its positions are in its queues. Members that begin together are one run.
            is_late = group.joined_hour is not None and hours > group.joined_hour + 1
            return is_late and command.add_member.member_id not in group.members
        case "add_member":
            return bool(group.offsets) and command.add_member.member_id not in group.members
        case "set_classic":
            before = group.members.keys() if group.classic is None else group.classic.members.keys()
            return bool(group.offsets) and any(one not in before for one in command.set_classic.members)
        case "kafka_commit":
            return bool(group.offsets) and group.joined_hour is None and not _commits_from_outside(group, hours)
    return False


def _commits_from_outside(group: Group, hours: int) -> bool:
    return group.joined_hour is None and hours <= group.last_active_hour + PRESENT_HOURS
