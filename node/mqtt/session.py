"""One MQTT session as the cluster stores it: its filters, will and delivery progress.

It holds no messages, only their offsets in the log. The stored form is `Session` in mqtt.proto.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import zip_longest
from math import inf
from typing import Final, NamedTuple

from quorumlog.node.mqtt.backlog import SessionBacklog
from quorumlog.node.mqtt.wire import V5
from quorumlog.proto import mqtt_pb2 as mq

NEVER: Final = 0xFFFF_FFFF
"""The expiry, in seconds, that MQTT uses for a session that never expires."""
DEFAULT_EXPIRY_SECONDS: Final = 7 * 24 * 3600
"""Stored for MQTT 3.1.1 unless `mqtt_session_expiry_seconds` is set. Replicas decide by it, so it must never change."""

# Estimates of memory. They decide which sessions and filters are refused, so all replicas must use the same.
SESSION_BYTES: Final = 1000
FILTER_BYTES: Final = 300
LEVEL_BYTES: Final = 100
PACKET_ID_BYTES: Final = 64


class Filter(NamedTuple):
    """A subscription; see `Filter` in mqtt.proto."""

    name: bytes
    options: int
    """The options byte of SUBSCRIBE; packets.py has its masks."""
    subscription_id: int
    """MQTT 5's Subscription Identifier; 0 if none."""
    since: int
    """The first offset of the log that the subscription applies to."""
    walk_number: int = 0
    """Sending its retained messages is a *walk* (walks.py). This numbers that walk; 0 if the session stores none."""
    walk_since: int = 0
    """Where the log ended when that walk was requested."""

    @classmethod
    def of(cls, stored: mq.Filter) -> Filter:
        return cls(stored.name, stored.options, stored.subscription_id, stored.since, stored.walk, stored.walk_since)

    def stored(self) -> mq.Filter:
        return mq.Filter(
            name=self.name,
            options=self.options,
            subscription_id=self.subscription_id,
            since=self.since,
            walk=self.walk_number,
            walk_since=self.walk_since,
        )


def filter_bytes(name: bytes) -> int:
    """The estimated memory of a filter."""
    return FILTER_BYTES + 3 * len(name) + LEVEL_BYTES * name.count(b"/")


def received_in(stored: mq.Session) -> dict[int, int]:
    """By packet id: the checksum of each message with QoS 2 that awaits the client's PUBREL, or 0 if it is unknown."""
    return dict(zip_longest(stored.received, stored.checksums, fillvalue=0))


@dataclass(slots=True, eq=False)
class StoredSession:
    """A decoded session."""

    key: bytes
    """The user, a NUL byte, and the client id."""
    backlog: SessionBacklog
    """Where in the log its undelivered messages are. It needs none below the offset `backlog.cursor`."""
    hub: int = 0
    """The id of the hub (a node's side of MQTT) that has its connection; 0 while it is offline."""
    connection: int = 0
    """That hub's number for the connection; 0 while it is offline."""
    expiry_seconds: int = 0
    """How long it is kept while offline, or NEVER."""
    left_ms: int = 0
    """When it went offline, in milliseconds since the epoch; 0 while it is online."""
    will: bytes = b""
    """The will as an encoded record; empty if there is none."""
    will_delay_seconds: int = 0
    will_groups: tuple[str, ...] = ()
    """The groups of the client's token, for checking the ACLs when a delayed will is sent."""
    will_is_due: bool = False
    """True from the decision to send the will until the will is in the log."""
    filters: dict[bytes, Filter] = field(default_factory=dict)
    """By name. Only `put_filter` and `remove_filter` change them."""
    progress: bytes = b""
    """An encoded `mq.Progress`: how far delivery has come. Its cursor is left out, because `backlog` has it."""
    received: dict[int, int] = field(default_factory=dict)
    """By packet id: the checksum of each message with QoS 2 that awaits the client's PUBREL, or 0 if it is unknown."""
    protocol: int = 0
    """5 if its last connection spoke MQTT 5, 4 for an earlier version, and 0 if that was not recorded."""
    user_deleted_ms: int = 0
    """The last deletion of a user with this name before the session began; 0 if none. A later one ends the session."""
    began_ms: int = 0
    """When it was created, in milliseconds since the epoch; 0 if that was before feature level 14."""
    was_resumed: bool = False
    """Whether a client has returned to it. One from before that level counts so once it has been used since."""
    _filters_bytes: int = field(init=False)
    """The sum of `filter_bytes` over `filters`."""
    _encoded_filters: bytearray | None = field(init=False, default=None)
    """`filters` as part of an encoded session. None until it is needed, and again after a filter has changed."""

    def __post_init__(self) -> None:
        self._filters_bytes = sum(map(filter_bytes, self.filters))

    @classmethod
    def of(cls, stored: mq.Session) -> StoredSession:
        return cls(
            key=stored.key,
            backlog=SessionBacklog.of(stored),
            hub=stored.hub,
            connection=stored.connection,
            expiry_seconds=stored.expiry_seconds,
            left_ms=stored.left_ms,
            will=stored.will.record,
            will_delay_seconds=stored.will.delay_seconds,
            will_groups=tuple(stored.will.groups[:]),
            will_is_due=stored.will_is_due,
            filters={one.name: Filter.of(one) for one in stored.filters},
            progress=stored.progress,
            received=received_in(stored),
            protocol=stored.protocol,
            user_deleted_ms=stored.user_deleted_ms,
            began_ms=stored.began_ms,
            was_resumed=stored.was_resumed,
        )

    def put_filter(self, added: Filter) -> None:
        """Add a filter, or replace the one with its name."""
        if added.name in self.filters:
            self._encoded_filters = None
        else:
            self._filters_bytes += filter_bytes(added.name)
        if self._encoded_filters is not None:
            self._encoded_filters += _encode_filters([added])
        self.filters[added.name] = added

    def remove_filter(self, name: bytes) -> bool:
        """Returns whether the session had it."""
        if self.filters.pop(name, None) is None:
            return False
        self._filters_bytes -= filter_bytes(name)
        self._encoded_filters = None
        return True

    def encode(self, backlog: SessionBacklog | None = None) -> bytes:
        """Serialize as an `mq.Session`, with `backlog` in place of its own if given."""
        if self._encoded_filters is None:
            self._encoded_filters = bytearray(_encode_filters(self.filters.values()))
        # Protobuf merges two concatenated messages, so the cached filters can simply be appended.
        return self._without_filters(backlog or self.backlog).SerializeToString() + self._encoded_filters

    def stored(self, backlog: SessionBacklog | None = None) -> mq.Session:
        return mq.Session.FromString(self.encode(backlog))

    def _without_filters(self, backlog: SessionBacklog) -> mq.Session:
        packet_ids = sorted(self.received)
        will = None
        if self.will:
            will = mq.Will(record=self.will, delay_seconds=self.will_delay_seconds, groups=self.will_groups)
        return mq.Session(
            key=self.key,
            hub=self.hub,
            connection=self.connection,
            expiry_seconds=self.expiry_seconds,
            left_ms=self.left_ms,
            will=will,
            will_is_due=self.will_is_due,
            cursor=backlog.cursor,
            scan_end=backlog.scan_end,
            offsets=backlog.ranges.starts,
            ends=backlog.ranges.ends if backlog.has_ends else (),
            protocol=self.protocol,
            user_deleted_ms=self.user_deleted_ms,
            began_ms=self.began_ms,
            was_resumed=self.was_resumed,
            progress=self.progress,
            received=packet_ids,
            checksums=[self.received[one] for one in packet_ids] if any(self.received.values()) else (),
        )

    @property
    def size_bytes(self) -> int:
        """Its memory, with its encoded copy, but without its backlog."""
        copied_bytes = len(self.key) + len(self.will) + len(self.progress)
        return SESSION_BYTES + 2 * copied_bytes + self._filters_bytes + PACKET_ID_BYTES * len(self.received)

    @property
    def has_default_expiry(self) -> bool:
        """Whether neither its client nor an operator has chosen its expiry. Then only the leader ends it."""
        return self.protocol != V5 and self.expiry_seconds == DEFAULT_EXPIRY_SECONDS

    @property
    def ends_ms(self) -> float:
        """When it expires, if it is offline."""
        return inf if self.expiry_seconds == NEVER else self._ms_after_leaving(self.expiry_seconds)

    @property
    def deadline_ms(self) -> float:
        """When it expires or its will is due, whichever is first. Infinite while it is online or `will_is_due`."""
        if self.hub or self.will_is_due:
            return inf
        return min(self.ends_ms, self._ms_after_leaving(self.will_delay_seconds) if self.will else inf)

    def _ms_after_leaving(self, seconds: int) -> float:
        if not seconds:
            return -inf  # due at once, even if the next leader's clock is behind
        return self.left_ms + 1000 * seconds


def _encode_filters(filters: Iterable[Filter]) -> bytes:
    return mq.Session(filters=[one.stored() for one in filters]).SerializeToString()
