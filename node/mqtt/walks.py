"""A *walk* sends the retained messages of a new subscription. A persistent session stores how far its walks have come.

Walks are numbered and run one after another, each in the order of its topics' levels. So one number and one topic say
what is left of all of them, on any node.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from quorumlog.node.mqtt.retained import Kept
from quorumlog.node.mqtt.session import Filter
from quorumlog.proto import mqtt_pb2 as mq

WALK_BYTES: Final = 100
"""About the memory of a walk that waits."""


class WalkMark(NamedTuple):
    """How far a session's walks have come. Those with a lower number have ended."""

    number: int
    topic: bytes
    """The last one that this walk has sent; empty if it has ended too."""


@dataclass(slots=True, eq=False)
class Walk:
    """The retained messages for a filter, or a single one that an earlier connection has left unacknowledged."""

    subscription: Filter
    """Its `walk` is this walk's number, or 0 if the session does not store the walk."""
    since: int
    """The walk's place among the messages of the log. Retained ones from this offset on come from the log instead."""
    after: bytes = b""
    """The last topic that an earlier connection has sent, if any."""
    is_resumed: bool = False
    """Whether an earlier connection has subscribed."""
    resend: mq.SentRetained | None = None
    """The single message."""
    messages: Iterator[Kept | None] | None = None
    """What is left; None until the walk begins."""


def unfinished_walks(session: mq.Session, stored: mq.Progress) -> list[Walk]:
    """What a resumed session still has to send, in order. `since` never falls from one to the next."""
    resends = sorted(stored.retained, key=lambda one: one.since)
    walks = [Walk(Filter(one.topic, one.qos, one.subscription_id, 0), one.since, resend=one) for one in resends]
    # The log will not bring what is below this offset, so the walks must.
    passed = max([session.cursor, *stored.done_bounds[-1:], *(one.since for one in resends)])
    for one in sorted(session.filters, key=lambda one: one.walk):
        is_begun = one.walk == stored.walk and bool(stored.walk_topic)
        if is_begun or one.walk > stored.walk:
            after = stored.walk_topic if is_begun else b""
            walks.append(Walk(Filter.of(one), max(one.walk_since, passed), after, is_resumed=True))
    return walks
