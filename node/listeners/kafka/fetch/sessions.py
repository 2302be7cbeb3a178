"""Fetch sessions (KIP-227). A connection has at most one, which ends with it.

A client that sends only full requests gets one too, without an id. Each request is compared with the one before it, so
its quiet partitions are not read again either.
"""

from collections import OrderedDict
from collections.abc import Container, Hashable
from dataclasses import replace
from typing import Final

from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import ITEM_BYTES, RequestContext, Reservation
from quorumlog.node.api.fetch_session import PARTITIONS_MAX, FetchSession, PartitionKey
from quorumlog.node.listeners.kafka.codec import Message, ProtocolError
from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.node.listeners.kafka.partitions import partition_number, topic_name

POOL_SHARE: Final = 1 / 4
"""The share of the clients' memory pool that all sessions may hold between fetches."""
PARTITION_BYTES: Final = 2 * ITEM_BYTES
"""The memory for one partition of a session: half here, half in the broker."""
IDLE_SECONDS: Final = 120.0
"""A session that was unused for so long makes room for another."""
_INT32_MAX: Final = (1 << 31) - 1


def is_full(request: Message) -> bool:
    """Whether a request lists all its partitions. Epoch 0 asks for a session, and -1 for none."""
    return request["session_epoch"] in (0, -1)


class KafkaFetchSession:
    """What a client has asked for, and what it was told."""

    def __init__(self, api: ClientApi, context: RequestContext, by_id: bool) -> None:
        self._reservation = Reservation(api.pool, context.reservation.account, 0)
        self._isolation_level = 0
        self.reads = FetchSession(api, replace(context, reservation=self._reservation))
        self.user = context.principal, context.login
        self.by_id = by_id
        self.id = 0
        self.next_epoch = 1
        self.wanted: dict[PartitionKey, Message] = {}
        self.told: dict[PartitionKey, Message] = {}
        """The latest response for each partition, without records."""
        self.changed: dict[PartitionKey, None] = {}
        """To be named in the next fetch of `reads`."""
        self.kept_bytes = 0
        self.used_at = 0.0

    def topic_key(self, topic: Message) -> bytes | str:
        """The first half of a PartitionKey."""
        return bytes(topic["topic_id"]) if self.by_id else topic_name(topic["topic"])

    def update(self, request: Message) -> None:
        """Apply a request's partitions. Raises ProtocolError."""
        wanted = self.wanted
        count_before = len(self.wanted)
        listed: dict[PartitionKey, Message] = {}
        for topic in request["topics"]:
            name = self.topic_key(topic)
            listed.update({(name, partition_number(one["partition"])): one for one in topic["partitions"]})
        self.changed.update({key: None for key, one in listed.items() if wanted.get(key) != one})
        wanted.update(listed)
        if is_full(request):
            self.id = 0
            self.next_epoch = 1
            gone = [key for key in wanted if key not in listed] if len(wanted) > len(listed) else []
        else:
            self.next_epoch = self.next_epoch % _INT32_MAX + 1
            topics = request["forgotten_topics_data"]
            gone = [(self.topic_key(topic), partition_number(one)) for topic in topics for one in topic["partitions"]]
        for key in gone:
            self.reads.remove(key)
            for table in wanted, self.told, self.changed:
                table.pop(key, None)
        if self._isolation_level != request["isolation_level"]:
            self._isolation_level = request["isolation_level"]
            self.changed = dict.fromkeys(wanted)
        self._reservation.hold((len(wanted) - count_before) * ITEM_BYTES)
        if len(wanted) > PARTITIONS_MAX:
            raise ProtocolError(f"a consumer fetches more than {PARTITIONS_MAX} partitions here: add consumers")

    def close(self) -> None:
        """Release its memory."""
        self.reads.close()
        self._reservation.close()


class KafkaFetchSessions:
    """The sessions of a node, by connection."""

    def __init__(self, api: ClientApi) -> None:
        self._api = api
        self._sessions: OrderedDict[Hashable, KafkaFetchSession] = OrderedDict()
        """The least recently used comes first."""
        self._kept_bytes = 0
        self._last_id = 0

    def begin(
        self, connection: Hashable, context: RequestContext, request: Message, by_id: bool, now: float
    ) -> KafkaFetchSession | Code:
        """Return the updated session for a request, or the error that makes the client send a full one."""
        session = self._sessions.get(connection)
        if session is not None and session.user != (context.principal, context.login):
            session = None
        if is_full(request):
            if session is None or session.by_id != by_id:
                self.close(connection)
                session = KafkaFetchSession(self._api, context, by_id)
                self._sessions[connection] = session
        elif session is None or not session.id or session.id != request["session_id"]:
            return Code.FETCH_SESSION_ID_NOT_FOUND
        elif session.next_epoch != request["session_epoch"]:
            return Code.INVALID_FETCH_SESSION_EPOCH
        elif session.by_id != by_id:
            return Code.FETCH_SESSION_TOPIC_ID_ERROR
        session.used_at = now
        self._sessions.move_to_end(connection)
        session.update(request)
        if is_full(request):  # the session has taken these over
            context.reservation.release(len(session.wanted) * ITEM_BYTES)
        return session

    def finish(self, connection: Hashable, now: float, *, give_id: bool) -> int:
        """Keep the session if there is room. Returns the id for the response; 0 tells the client that it has none."""
        if (session := self._sessions.get(connection)) is None:
            return 0
        size_bytes = len(session.wanted) * PARTITION_BYTES
        self._kept_bytes += size_bytes - session.kept_bytes
        session.kept_bytes = size_bytes
        while self._kept_bytes > self._api.pool.size_bytes_max * POOL_SHARE:
            oldest = next(iter(self._sessions))
            self.close(oldest if now - self._sessions[oldest].used_at > IDLE_SECONDS else connection)
            if connection not in self._sessions:
                return 0
        if give_id:
            self._last_id = self._last_id % _INT32_MAX + 1
            session.id = self._last_id
        return session.id

    def partitions_of(self, connection: Hashable) -> Container[PartitionKey]:
        """The partitions of a connection's latest fetch."""
        session = self._sessions.get(connection)
        return () if session is None else session.wanted

    def close(self, connection: Hashable) -> None:
        """End a connection's session, if it has one."""
        if (session := self._sessions.pop(connection, None)) is not None:
            self._kept_bytes -= session.kept_bytes
            session.close()
