"""Lists and ends MQTT sessions, and lists and clears retained messages."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import batched
from typing import Any

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.rpc.channels import Connection
from quorumlog.core.arguments import require_text
from quorumlog.errors import Fatal
from quorumlog.proto import mqtt_admin_pb2 as ma
from quorumlog.proto.mqtt_admin_pb2_grpc import MqttAdminServiceStub
from quorumlog.util import durations
from quorumlog.util.durations import Duration, Period, Timeout

_PAGE_ROWS_MAX = 1000
_BATCH_BYTES = 256 << 10
"""Of the messages that one call clears. It exceeds the longest topic."""
_OFFLINE_SECONDS_MAX = 2**40
"""A longer `offline_for` is cut to this, so that its milliseconds fit the request's field."""


@dataclass(frozen=True, slots=True)
class MqttSession:
    """What the cluster keeps of one MQTT client. `user` is empty for a client without a login.

    While it is online, `node` has its connection; otherwise `offline_since` is the Unix time at which it left.
    It is kept for `expiry_seconds` from then, or with None for ever. By default, a throw-away session also stays
    while it is owed messages. `filters` has at most the first 100 of `filter_count`.
    `backlog` is the most messages that it may be owed, without those of shared subscriptions.
    """

    user: str
    client_id: str
    online: bool
    node: int | None
    offline_since: float | None
    expiry_seconds: int | None
    filters: tuple[str, ...]
    filter_count: int
    backlog: int
    will_topic: str | None


@dataclass(frozen=True, slots=True)
class RetainedMessage:
    """The retained message of an MQTT topic. `user` has published it, and is empty if that is unknown.

    `payload` is None if it has over 512 bytes. `expires` is a Unix time, or None for never.
    """

    topic: str
    user: str
    qos: int
    size_bytes: int
    payload: bytes | None
    expires: float | None


class Mqtt:
    """The sessions and retained messages of MQTT clients; `client.mqtt`.

    Each call works in pages of a few hundred, and `timeout` is for each page. All given conditions must hold.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def sessions(
        self,
        *,
        user: str | None = None,
        client_id: str | None = None,
        prefix: str | None = None,
        filter: str | None = None,  # noqa: A002
        online: bool | None = None,
        offline_for: Duration | None = None,
        limit: int | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> list[MqttSession]:
        """Return sessions, by user and client id. It needs `describe` on the cluster.

        Args:
            user: "" selects the clients without a login.
            prefix: the start of the client id.
            filter: a subscription that they have, exactly as it was subscribed.
            offline_for: they have been offline for at least this long.
            limit: return only the first so many.
        """
        selector = _session_selector(user, client_id, prefix, filter, online, offline_for)
        found = await self._list("ListSessions", ma.ListSessionsRequest(selector=selector), "sessions", limit, timeout)
        return list(map(_session_of, found))

    async def end_sessions(
        self,
        *,
        user: str | None = None,
        client_id: str | None = None,
        prefix: str | None = None,
        filter: str | None = None,  # noqa: A002
        online: bool | None = None,
        offline_for: Period | None = None,
        everything: bool = False,
        dry_run: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> int:
        """End the sessions that `sessions` would return, and return their number. Only an administrator may.

        Their connections are closed, their wills are sent, and their filters and backlogs are dropped.

        Args:
            offline_for: needs a clear unit here, as in "30d".
            everything: must be true to end all sessions, without any condition.
            dry_run: only count them.
        """
        offline_seconds = None if offline_for is None else durations.period_seconds("offline_for", offline_for)
        selector = _session_selector(user, client_id, prefix, filter, online, offline_seconds)
        if not (selector.ListFields() or everything):
            raise ValueError("say which sessions to end, such as user=..., or pass everything=True")
        request = ma.EndSessionsRequest(selector=selector, dry_run=dry_run)
        return await self._count("EndSessions", request, "ended", timeout)

    async def retained(
        self,
        filter: str | None = None,  # noqa: A002
        *,
        user: str | None = None,
        limit: int | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> list[RetainedMessage]:
        """Return retained messages, by topic. It needs `read` on the topic `mqtt`.

        Args:
            filter: as in a subscription, so "#" leaves out the topics that begin with "$". None includes them.
            user: who has published them; "" selects those for which that is unknown.
            limit: return only the first so many.
        """
        return list(map(message_of, await self._list_retained(filter, user, limit, timeout)))

    async def _list_retained(
        self, pattern: str | None, user: str | None, limit: int | None, timeout: Timeout
    ) -> list[ma.RetainedInfo]:
        request = ma.ListRetainedRequest(selector=_retained_selector(pattern, user))
        return await self._list("ListRetained", request, "messages", limit, timeout)

    async def _clear_listed(self, listed: Sequence[ma.RetainedInfo], timeout: Timeout) -> int:
        """Clear those of these messages that no other has replaced, and return their number."""
        longest = max((one.ByteSize() for one in listed), default=1)
        count = 0
        for batch in batched(listed, min(_PAGE_ROWS_MAX, _BATCH_BYTES // longest), strict=False):
            try:
                count += await self._count("ClearRetained", ma.ClearRetainedRequest(listed=batch), "cleared", timeout)
            except Fatal as error:  # until 0.10: a node of 0.8 needs a selector
                if error.code != "UNSUPPORTED_VERSION":
                    raise
                for one in batch:
                    count += await self.clear_retained(one.topic, user=one.user, timeout=timeout)
        return count

    async def clear_retained(
        self,
        filter: str | None = None,  # noqa: A002
        *,
        user: str | None = None,
        dry_run: bool = False,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> int:
        """Clear the messages that `retained` would return, and return their number. It needs `delete` on `mqtt`.

        Subscribers get an empty message for each topic, as when a client clears it.

        Args:
            dry_run: only count them.
        """
        if filter is None and user is None:
            raise ValueError('give a filter such as "devices/7/#", or a user')
        request = ma.ClearRetainedRequest(selector=_retained_selector(filter, user), dry_run=dry_run)
        return await self._count("ClearRetained", request, "cleared", timeout)

    async def _list(self, method: str, request: Any, field: str, limit: int | None, timeout: Timeout) -> list[Any]:
        """The items in `field` of all pages."""
        if limit is not None and (type(limit) is not int or limit < 1):
            raise ValueError(f"limit must be a positive integer or None; got {limit!r}")
        found: list[Any] = []
        while True:
            # A limit of 0 asks for as many as fit a page.
            request.limit = 0 if limit is None else min(limit - len(found), _PAGE_ROWS_MAX)
            page = await self._ask(method, request, timeout)
            found.extend(getattr(page, field))
            if not page.next or len(found) == limit:
                return found
            request.after = page.next

    async def _count(self, method: str, request: Any, field: str, timeout: Timeout) -> int:
        """The sum of `field` over all pages."""
        count = 0
        while True:
            page = await self._ask(method, request, timeout)
            count += int(getattr(page, field))
            if not page.next:
                return count
            request.after = page.next

    async def _ask(self, method: str, request: Any, timeout: Timeout) -> Any:
        """Call the RPC `method` on any node."""

        async def call(connection: Connection, seconds: float) -> Any:
            return await getattr(MqttAdminServiceStub(connection.calls), method)(request, timeout=seconds)

        return await self._cluster.ask_anyone(call, Deadline(durations.limit("timeout", timeout)).left())


def _check_texts(**given: str | None) -> None:
    """Raise InvalidRequest for an argument that is neither None nor a string that UTF-8 can encode."""
    for name, value in given.items():
        if value is not None:
            require_text(name, value, hint="pass it as a str")


def _session_selector(
    user: str | None,
    client_id: str | None,
    prefix: str | None,
    subscription: str | None,
    online: bool | None,
    offline_for: Duration | None,
) -> ma.SessionSelector:
    _check_texts(user=user, client_id=client_id, prefix=prefix, filter=subscription)
    if "" in (prefix, subscription):  # as from an unset variable: it would select more than was meant
        raise ValueError("prefix and filter cannot be empty; pass None for any")
    selector = ma.SessionSelector(
        user=user, client_id=client_id, client_id_prefix=prefix or "", filter=subscription or "", online=online
    )
    if offline_for is not None:
        if online:
            raise ValueError("online=True and offline_for exclude each other")
        selector.online = False
        offline_seconds = min(durations.seconds("offline_for", offline_for), _OFFLINE_SECONDS_MAX)
        selector.offline_ms = round(1000 * offline_seconds)
    return selector


def _retained_selector(pattern: str | None, user: str | None) -> ma.RetainedSelector:
    _check_texts(filter=pattern, user=user)
    return ma.RetainedSelector(filter=pattern, user=user)


def _session_of(info: ma.SessionInfo) -> MqttSession:
    return MqttSession(
        user=info.user,
        client_id=info.client_id,
        online=not info.offline_since_ms,
        node=None if info.offline_since_ms else info.node_id,
        offline_since=info.offline_since_ms / 1000 if info.offline_since_ms else None,
        expiry_seconds=info.expiry_seconds if info.HasField("expiry_seconds") else None,
        filters=tuple(info.filters),
        filter_count=info.filter_count,
        backlog=info.backlog,
        will_topic=info.will_topic if info.HasField("will_topic") else None,
    )


def message_of(info: ma.RetainedInfo) -> RetainedMessage:
    return RetainedMessage(
        topic=info.topic,
        user=info.user,
        qos=info.qos,
        size_bytes=info.size_bytes,
        payload=info.payload if info.HasField("payload") else None,
        expires=info.expires_ms / 1000 if info.HasField("expires_ms") else None,
    )
