"""Works out where a group's Kafka member begins in a partition, from what its leader sees. Pure logic.

A member that hears "no commit" asks the leader for an offset, and fetches from there on the same connection. Neither
request names the group. So the leader watches all connections with the member's user, host and client id, from just
before the member hears it. Any of them may be the member's, so they must agree.
"""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from typing import Final

from quorumlog.proto.internal_pb2 import StartAnswer

CONNECTIONS_MAX: Final = 64
LISTED_MAX: Final = 8


@dataclass(slots=True)
class _WatchedConnection:
    is_new: bool
    """Whether it was not fetching the partition before. A running reader may ask for offsets to learn its lag."""
    listed: set[int] = field(default_factory=set)
    """The offsets that it was told before its first fetch."""
    first_fetch: int | None = None
    """Where it has begun. A seek back replaces it."""


@dataclass(slots=True)
class FirstReads:
    """What the clients with one user and client id do with one partition."""

    end: int
    """The last stable offset when the watch began. A reader that begins at `latest` begins here or later."""
    members: set[str] = field(default_factory=set)
    """The members, of any group, that are expected to begin."""
    hosts: set[str] = field(default_factory=set)
    """Their addresses. Other hosts' connections are not watched."""
    _connections: dict[Hashable, _WatchedConnection] = field(default_factory=dict)
    _has_overflowed: bool = False

    def on_listed(self, connection: Hashable, offset: int, *, is_reading: bool) -> None:
        """A connection is told an offset. `is_reading`: its last fetch included the partition."""
        seen = self._seen(connection, is_reading)
        if seen.first_fetch is None:
            self._has_overflowed |= len(seen.listed) >= LISTED_MAX
            if not self._has_overflowed:
                seen.listed.add(offset)

    def on_fetch(self, connection: Hashable, offset: int, *, is_reading: bool) -> None:
        """A connection fetches from an offset."""
        if is_reading and connection not in self._connections:
            return
        seen = self._seen(connection, is_reading)
        if seen.is_new and (seen.first_fetch is None or offset < seen.first_fetch):
            seen.first_fetch = offset

    def _seen(self, connection: Hashable, is_reading: bool) -> _WatchedConnection:
        seen = self._connections.get(connection) or _WatchedConnection(is_new=not is_reading)
        if len(self._connections) < CONNECTIONS_MAX:
            self._connections[connection] = seen
        else:
            self._has_overflowed = True
        return seen

    def verdict(self) -> StartAnswer:
        """Where the members have begun. Without `chosen` or `is_pending`, that is in doubt."""
        connections = self._connections.values()
        fetches = {one.first_fetch for one in connections if one.first_fetch is not None}
        # Readers of a busy partition are told different ends. The lowest skips nothing for any of them.
        if self._has_overflowed or (len(fetches) > 1 and min(fetches) < self.end):
            return StartAnswer()
        if sum(one.first_fetch in one.listed for one in connections) < len(self.members):
            return StartAnswer(is_pending=True)
        # One that has asked but not fetched may be a member that has paused the partition.
        asked = [offset for one in connections if one.first_fetch is None for offset in one.listed]
        if any(offset < min(*fetches, self.end) for offset in asked):
            return StartAnswer(is_pending=True)
        return StartAnswer(chosen=min(fetches))


def certain_starts[K](verdicts: Mapping[K, StartAnswer], earliest: Mapping[K, int]) -> dict[K, int]:
    """Choose from the verdicts on the partitions that one member has asked for.

    A client resets all its partitions alike. So a start that passes over records counts only if they all do.
    A partition whose watch was lost tells nothing about the others.
    """
    watched_count = sum(not one.is_unwatched for one in verdicts.values())
    chosen = {key: one.chosen for key, one in verdicts.items() if one.HasField("chosen")}
    from_beginning = {key: offset for key, offset in chosen.items() if offset <= earliest[key]}
    return from_beginning if from_beginning or len(chosen) < watched_count else chosen
