"""The blocking client: the same methods as `quorumlog.aio`, safe to call from any thread."""

import inspect
import re
from collections.abc import Callable, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Self, cast, overload

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.client import CONNECT_SECONDS, CompressionName, Isolation, check_connect_timeout
from quorumlog.aio.client import Client as AsyncClient
from quorumlog.aio.consuming.membership import Callback as AsyncCallback
from quorumlog.aio.consuming.membership import callback_failed
from quorumlog.aio.consuming.subscription import Commit
from quorumlog.aio.credentials import Credentials, credentials_of
from quorumlog.aio.producer import Producer as AsyncProducer
from quorumlog.aio.replies import REPLY_SECONDS
from quorumlog.aio.rpc.tls import TlsFolder
from quorumlog.aio.timers import Check
from quorumlog.codecs import CodecLike
from quorumlog.core.consumer.decoding import OnDecodeError
from quorumlog.core.consumer.fetcher import OnDiverged, Reset
from quorumlog.core.consumer.positions import Partitions, Where
from quorumlog.core.producer.send_plan import HeadersLike
from quorumlog.errors import leaving
from quorumlog.records import DelayedMessage, K, Record, Reply, SentK, SentV, TopicPartition, V
from quorumlog.sync.activity import Activity
from quorumlog.sync.admin import ClusterFace, GroupsFace, TopicsFace
from quorumlog.sync.amqp import Amqp
from quorumlog.sync.consumer import Consumer
from quorumlog.sync.portal import Portal
from quorumlog.sync.producer import Producer
from quorumlog.sync.queues import Queues, Worker
from quorumlog.sync.quotas import Limits, Quotas
from quorumlog.sync.scheduling import Checker, Schedules
from quorumlog.sync.security import Acls, Users
from quorumlog.sync.session import Session
from quorumlog.sync.table import Table
from quorumlog.sync.transactions import Transactions
from quorumlog.util.durations import Duration, Size, Timeout
from quorumlog.util.ignored import log_ignored
from quorumlog.util.threads import in_thread
from quorumlog.waiting import OnWaiting

Callback = Callable[[set[TopicPartition]], None]
"""A rebalance callback. It runs in its own thread, and the rebalance waits for it."""


class Client:
    """A connection to a cluster, created by `connect`. Threads can share it, and it keeps working after a fork."""

    def __init__(
        self,
        bootstrap: str | Sequence[str] | None,
        client_id: str,
        timeout: Timeout,
        on_waiting: OnWaiting | None = None,
        tls: TlsFolder | None = None,
        login: Credentials | None = None,
        lazy: bool = False,
    ) -> None:
        self._session = Session(AsyncClient(bootstrap, client_id, on_waiting, tls, login), timeout, lazy)
        self.topics = TopicsFace(self._session)
        self.quotas = Quotas(self._session)
        self.limits = Limits(self._session)
        self.users = Users(self._session)
        self.acls = Acls(self._session)
        self.activity = Activity(self._session)
        self.amqp = Amqp(self._session)
        self.queues = Queues(self._session)
        self.schedules = Schedules(self._session)
        self.transactions = Transactions(self._session)
        self.groups = GroupsFace(self._session)
        self.cluster = ClusterFace(self._session)

    @property
    def _client(self) -> AsyncClient:
        return self._session.client

    @property
    def _portal(self) -> Portal:
        return self._session.portal

    def producer(
        self,
        *,
        linger: Duration = 0.005,
        batch_size: Size = 65536,
        compression: CompressionName | None = None,
        delivery_timeout: Timeout = 120.0,
        buffer_memory: Size = 64 << 20,
        value_codec: CodecLike[SentV] | None = None,
        key_codec: CodecLike[SentK] | None = None,
        wait_for_topics: bool = False,
        transactional_id: str | None = None,
        transaction_timeout: Duration = 60.0,
        detached: bool = False,
    ) -> Producer[SentV, SentK]:
        """Return a producer; for the options see `quorumlog.aio.Client.producer`."""

        session = self._session

        def create() -> AsyncProducer[SentV, SentK]:
            return session.client.producer(
                linger=linger,
                batch_size=batch_size,
                compression=compression,
                delivery_timeout=delivery_timeout,
                buffer_memory=buffer_memory,
                value_codec=value_codec,
                key_codec=key_codec,
                wait_for_topics=wait_for_topics,
                transactional_id=transactional_id,
                transaction_timeout=transaction_timeout,
                detached=detached,
            )

        return Producer(session, create(), after_fork=create)

    def consumer(
        self,
        *topics: str,
        group: str | None = None,
        partitions: Partitions | None = None,
        start: Where = "earliest",
        stop: Where | int | None = None,
        commit: Commit = "after",
        reset: Reset = "raise",
        on_diverged: OnDiverged = "raise",
        prefetch_bytes: Size = 32 << 20,
        max_wait: Duration = 0.5,
        any_replica: bool = False,
        session_timeout: Timeout = None,
        release_timeout: Timeout = 30.0,
        on_assign: Callback | None = None,
        on_revoke: Callback | None = None,
        on_lost: Callback | None = None,
        pattern: str | re.Pattern[str] | None = None,
        wait_for_topics: bool = False,
        value_codec: CodecLike[V] | None = None,
        key_codec: CodecLike[K] | None = None,
        on_decode_error: OnDecodeError = "raise",
        isolation: Isolation = "read_committed",
    ) -> Consumer[V, K]:
        """Return a consumer; for the options see `quorumlog.aio.Client.consumer`."""
        consumer = self._client.consumer(
            *topics,
            group=group,
            partitions=partitions,
            start=start,
            stop=stop,
            commit=commit,
            reset=reset,
            on_diverged=on_diverged,
            prefetch_bytes=prefetch_bytes,
            max_wait=max_wait,
            any_replica=any_replica,
            session_timeout=session_timeout,
            release_timeout=release_timeout,
            on_assign=_in_thread(on_assign),
            on_revoke=_in_thread(on_revoke),
            on_lost=_in_thread(on_lost),
            pattern=pattern,
            wait_for_topics=wait_for_topics,
            value_codec=value_codec,
            key_codec=key_codec,
            on_decode_error=on_decode_error,
            isolation=isolation,
        )
        return Consumer(self._session, consumer)

    def table(
        self,
        topic: str,
        *,
        value_codec: CodecLike[V] | None = None,
        key_codec: CodecLike[K] | None = None,
        on_decode_error: OnDecodeError = "raise",
        timeout: Timeout = None,
    ) -> Table[K, V]:
        """Load a compacted topic, and return it as a live, read-only dict; see `quorumlog.aio.Client.table`."""
        return Table(
            self._session,
            lambda client: client.table(
                topic, value_codec=value_codec, key_codec=key_codec, on_decode_error=on_decode_error, timeout=timeout
            ),
        )

    def worker(
        self,
        queue: str,
        *,
        prefetch: int = 1,
        lease: Duration | None = None,
        value_codec: CodecLike[V] | None = None,
        key_codec: CodecLike[K] | None = None,
    ) -> Worker[V, K]:
        """Return a worker of a queue; for the options see `quorumlog.aio.Client.worker`."""
        worker = self._session.client.worker(
            queue, prefetch=prefetch, lease=lease, value_codec=value_codec, key_codec=key_codec
        )
        return Worker(self._session, worker)

    def delayed(
        self, topic: str, *, limit: int = 100, after: DelayedMessage | None = None, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> list[DelayedMessage]:
        """Return the delayed messages that still wait, the soonest first; see `quorumlog.aio.Client.delayed`."""
        return self._session.call(self._client.delayed(topic, limit=limit, after=after, timeout=timeout), timeout)

    def cancel(self, handle: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> bool:
        """Cancel a delayed message; see `quorumlog.aio.Client.cancel`."""
        return self._session.call(self._client.cancel(handle, timeout=timeout), timeout)

    def checker(self, name: str, check: Check) -> Checker:
        """Start to resolve abandoned half messages; see `quorumlog.aio.Client.checker`."""
        return Checker(self._session, name, check)

    @overload
    def request(
        self, topic: str, value: object, *, key: object = None, headers: HeadersLike | None = None,
        value_codec: CodecLike[Any] | None = None, key_codec: CodecLike[Any] | None = None,
        reply_codec: CodecLike[V], timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> Reply[V]: ...  # fmt: skip

    @overload
    def request(
        self, topic: str, value: object, *, key: object = None, headers: HeadersLike | None = None,
        value_codec: CodecLike[V] | None = None, key_codec: CodecLike[Any] | None = None,
        reply_codec: None = None, timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> Reply[V]: ...  # fmt: skip

    def request(
        self,
        topic: str,
        value: object,
        *,
        key: object = None,
        headers: HeadersLike | None = None,
        value_codec: CodecLike[Any] | None = None,
        key_codec: CodecLike[Any] | None = None,
        reply_codec: CodecLike[Any] | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> Reply:
        """Send a request and return the first reply; see `quorumlog.aio.Client.request`."""
        request = self._client.request(
            topic,
            value,
            key=key,
            headers=headers,
            value_codec=value_codec,
            key_codec=key_codec,
            reply_codec=cast("Any", reply_codec),
            timeout=timeout,
        )
        return self._session.call(request, timeout)

    def reply(
        self,
        request: Record[Any, Any],
        value: bytes | str | None,
        *,
        headers: HeadersLike | None = None,
        timeout: Timeout = REPLY_SECONDS,
    ) -> bool:
        """Answer a request that a consumer has read; workers use `job.reply`. False: the requester was not reached."""
        return self._session.call(self._client.reply(request, value, headers=headers, timeout=timeout), timeout)

    def offsets(self, topic: str, *, at: Where = "latest", timeout: Timeout = DEFAULT_TIMEOUT) -> dict[int, int]:
        """Return an offset per partition; see `quorumlog.aio.Client.offsets`."""
        return self._portal.call(self._client.offsets(topic, at=at, timeout=timeout), timeout)

    def close(self, *, timeout: Timeout = None) -> None:
        """Close open consumers and producers, and disconnect; see `quorumlog.aio.Client.close`.

        At exit this happens by itself, for up to 5 seconds, and undelivered records are logged.

        Raises:
            DeliveryFailed: records were not delivered. Other failures are attached as notes.
            QuorumlogError: closing a consumer failed.
            InvalidRequest: called from a callback in the client's background thread. Nothing is closed.
        """
        self._session.close(timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with leaving("client", error):
            self.close()


def _in_thread(callback: Callback | None) -> AsyncCallback | None:
    if callback is None:
        return None
    if inspect.iscoroutinefunction(callback):
        log_ignored("an async on_assign, on_revoke or on_lost", "outside quorumlog.aio")

    def run(partitions: set[TopicPartition]) -> None:
        try:
            callback(partitions)
        except BaseException as error:  # noqa: BLE001 - SystemExit would end the client's loop
            failed = callback_failed(error)
            raise failed from failed.__cause__

    return lambda partitions: in_thread(partial(run, partitions))


def connect(
    bootstrap: str | Sequence[str] | None = None,
    *,
    tls: TlsFolder | None = None,
    user: str | None = None,
    password: str | None = None,
    insecure: bool = False,
    client_id: str = "quorumlog-python",
    timeout: Timeout = CONNECT_SECONDS,
    on_waiting: OnWaiting | None = None,
    lazy: bool = False,
) -> Client:
    """Connect to a cluster: `with connect("localhost:7070") as client`; for the arguments see
    `quorumlog.aio.connect`."""
    login = credentials_of(bootstrap, user, password, insecure)
    check_connect_timeout(timeout, lazy)
    return Client(bootstrap, client_id, timeout, on_waiting, tls, login, lazy)
