"""The table of all MQTT sessions, which keeps each one encoded as well.

Converting 100,000 sessions at once would block the event loop for seconds. So a snapshot encodes only the sessions that
changed last, and a restored session is decoded only when it is first used.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from typing import Final, override

from quorumlog.node.mqtt.session import StoredSession
from quorumlog.proto import mqtt_pb2 as mq

CHANGED_MAX: Final = 2048
"""The most sessions that a snapshot must encode."""


class SessionTable(Mapping[bytes, StoredSession]):
    """Sessions by key. Whoever changes a session must call `mark_changed`."""

    def __init__(self, stored: mq.SessionsSnapshot, on_decoded: Callable[[StoredSession], None]) -> None:
        self._encoded: dict[bytes, bytes] = dict(zip(stored.keys[:], stored.sessions[:], strict=True))
        """Every session. The value is outdated, or empty, while the session is in `_changed`."""
        self._decoded: dict[bytes, StoredSession] = {}
        """The sessions that were used or added since the snapshot was loaded."""
        self._changed = OrderedDict[bytes, StoredSession]()
        """The sessions that must be encoded again, in the order of their first change."""
        self._on_decoded = on_decoded
        """Called once for each session of the snapshot, when it is decoded."""

    @override
    def __len__(self) -> int:
        return len(self._encoded)

    @override
    def __iter__(self) -> Iterator[bytes]:
        return iter(self._encoded)

    @override
    def __getitem__(self, key: bytes) -> StoredSession:
        if (session := self._decoded.get(key)) is None:
            session = StoredSession.of(mq.Session.FromString(self._encoded[key]))
            self._decoded[key] = session
            self._on_decoded(session)
        return session

    @property
    def is_decoded(self) -> bool:
        return len(self._decoded) == len(self._encoded)

    def add(self, session: StoredSession) -> None:
        self._encoded[session.key] = b""
        self._decoded[session.key] = session
        self._changed[session.key] = session

    def remove(self, key: bytes) -> None:
        del self._encoded[key], self._decoded[key]
        self._changed.pop(key, None)

    def mark_changed(self, session: StoredSession) -> None:
        self._changed[session.key] = session

    def encode_changes(self, remaining_max: int = CHANGED_MAX) -> None:
        """Encode changed sessions until at most `remaining_max` remain. No session may be half changed."""
        while len(self._changed) > remaining_max:
            key, session = self._changed.popitem(last=False)  # a recent one is likely to change again
            self._encoded[key] = session.encode()

    def store(self, snapshot: mq.SessionsSnapshot) -> None:
        """Write all sessions into `snapshot`."""
        self.encode_changes(remaining_max=0)
        snapshot.keys.extend(list(self._encoded))
        snapshot.sessions.extend(list(self._encoded.values()))
