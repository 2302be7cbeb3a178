"""For an operator: the keys of a fair queue that have the most waiting messages, and the most running ones."""

from heapq import nlargest
from itertools import islice
from typing import NamedTuple

from quorumlog.node.queues.fair.lanes import Lanes
from quorumlog.node.queues.fair.running import key_of
from quorumlog.node.queues.table import MessageTable


class KeyLoad(NamedTuple):
    """One key on one partition."""

    key_hash: int
    """NO_KEY for the messages without a key."""
    waiting: int
    """Its messages that wait for their turn. Delayed ones, and open ones behind a busy key, do not count."""
    running: int
    offset: int
    """One of its unsettled records, from which the key can be read."""


class BusiestKeys(NamedTuple):
    """Both lists begin with the highest count."""

    most_waiting: list[KeyLoad]
    most_running: list[KeyLoad]
    is_complete: bool
    """False while some waiting messages are not counted: in a new leader's first seconds, or if `is_full`."""
    is_full: bool
    """Whether the newest messages take no turns yet, because the memory for that is used up."""


def largest(counts: dict[int, int], length: int) -> list[int]:
    """The keys with the highest counts. Among many keys, this is a few times faster than `Counter.most_common`."""
    if not (highest := nlargest(length, counts.values())):
        return []
    least = highest[-1]
    keys = [key for key, count in counts.items() if count > least] if highest[0] > least else []
    keys += islice((key for key, count in counts.items() if count == least), len(highest) - len(keys))
    return sorted(keys, key=counts.__getitem__, reverse=True)


def loads_of(keys: set[int], lanes: Lanes, running: dict[int, int], table: MessageTable) -> dict[int, KeyLoad]:
    """Describe keys that each have a lane or a lease."""
    offsets = {}
    for key in keys:
        for line in lanes.lines.values():
            if (lane := line.lanes.get(key)) is not None:
                offsets[key] = lane.first_ready(lanes.ready) if lane.ready_count else lane.next_listed(1)[0]
    for message in reversed(table.open.values()):  # leases tend to be the latest
        if len(offsets) == len(keys):
            break
        if (key := key_of(message)) in keys:
            offsets.setdefault(key, message.offset)
    return {key: KeyLoad(key, lanes.waiting[key], running.get(key, 0), offsets[key]) for key in keys}
