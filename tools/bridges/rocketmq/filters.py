"""Decides on a group's tags while its consumers disagree, as they do during a deployment.

A tag is added as soon as one consumer asks for it. It is removed only when one of its messages has found no taker for
a while, and no connected consumer of any bridge has subscribed to it.
"""

from collections import OrderedDict
from collections.abc import Collection
from typing import Final

from quorumlog.common.queues.wanted_tags import ALL_TAGS, WantedTags
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.queue_headers import TAG, TAGS_MAX

GRACE_SECONDS: Final = 30.0
RETURNED_MAX: Final = 8192

Tags = Collection[str]
"""Empty for all messages."""


def matches(tags: Tags, row: pb.Record) -> bool:
    """Whether a queue with these tags would deliver the record."""
    return not tags or any(one.name == TAG and one.value.decode(errors="replace") in tags for one in row.headers)


def covers(tags: Tags, other: Tags) -> bool:
    """Whether `tags` match every message that `other` matches."""
    return not tags or (bool(other) and set(other) <= set(tags))


def union(*filters: Tags) -> list[str]:
    """Return tags that cover all of these."""
    tags = {tag for one in filters for tag in one}
    return sorted(tags) if all(filters) and len(tags) <= TAGS_MAX else []


def wanted_ms(tags: Tags, wait_seconds: float = 0) -> dict[str, int]:
    """Return for how long each tag stays wanted, if a consumer wants it now and for `wait_seconds`."""
    return dict.fromkeys(tags or [ALL_TAGS], round((wait_seconds + GRACE_SECONDS) * 1000))


class Demand:
    """What the consumers of one queue have asked for, and what this bridge gave back."""

    def __init__(self) -> None:
        self.here = WantedTags()
        self.anywhere = WantedTags()
        """The wanted tags as the nodes report them. They are never sent back, or every call would prolong them."""
        self._returned_at: OrderedDict[tuple[int, int], float] = OrderedDict()

    def on_receive(self, tags: Tags, now: float, wait_seconds: float) -> None:
        """A consumer begins to wait."""
        self.here.add(wanted_ms(tags, wait_seconds), now)

    def tags(self, now: float) -> list[str]:
        """Return the tags that consumers have asked for recently."""
        tags = self.here.remaining_ms(now) | self.anywhere.remaining_ms(now)
        return [] if ALL_TAGS in tags else union(tags)

    def on_return(self, partition: int, row: pb.Record, now: float) -> bool:
        """A message reached the wrong consumer. Returns whether the group no longer wants it."""
        since = self._returned_at.setdefault((partition, row.offset), now)
        if len(self._returned_at) > RETURNED_MAX:
            self._returned_at.popitem(last=False)
        return now - since >= GRACE_SECONDS and not matches(self.tags(now), row)
