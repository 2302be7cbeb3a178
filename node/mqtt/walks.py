"""Lets a client that reconnects go on receiving the retained messages of its new subscriptions.

Sending the retained messages that match one subscription is a *walk*. A session's walks are numbered and run one after
another, each in the order of its topics. So a persistent session stores only one number and one topic, and any node can
tell from them what is left.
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
    """How far a session's walks have come."""

    number: int
    """The last walk that has begun. All walks with a lower number have ended."""
    topic: bytes
    """The last topic that this walk has sent; empty if the walk has ended."""


@dataclass(slots=True, eq=False)
class Walk:
    """A pending job: send the retained messages of a filter, or resend one that was left unacknowledged."""

    subscription: Filter
    """Its `walk` is this walk's number, or 0 if the session does not store the walk."""
    since: int
    """The log offset at which the walk takes its turn. It skips newer messages, which the client gets from the log."""
    after: bytes = b""
    """The last topic that an earlier connection has sent, if any."""
    is_resumed: bool = False
    """Whether an earlier connection has subscribed."""
    resend: mq.SentRetained | None = None
    """Set if the job is only to resend this message."""
    messages: Iterator[Kept | None] | None = None
    """The messages still to look at; None until the walk begins."""


def unfinished_walks(session: mq.Session, stored: mq.Progress) -> list[Walk]:
    """The walks that a resumed session still has to do, in order. Their `since` never decreases."""
    resends = sorted(stored.retained, key=lambda one: one.since)
    walks = [Walk(Filter(one.topic, one.qos, one.subscription_id, since=0), one.since, resend=one) for one in resends]
    # The client is past this offset in the log, so retained messages below it can only come from a walk.
    passed = max([session.cursor, *stored.done_bounds[-1:], *(one.since for one in resends)])
    for one in sorted(session.filters, key=lambda one: one.walk):
        is_begun = one.walk == stored.walk and bool(stored.walk_topic)
        if is_begun or one.walk > stored.walk:
            after = stored.walk_topic if is_begun else b""
            walks.append(Walk(Filter.of(one), max(one.walk_since, passed), after, is_resumed=True))
    return walks
