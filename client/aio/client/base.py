"""Starts and closes a client, and the producers, consumers and workers that it has created."""

import asyncio
import copy
import random
import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Self

from quorumlog.aio.client.bootstrap import CONNECT_SECONDS, bootstrap_addresses, tls_of
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.consumer import Consumer
from quorumlog.aio.credentials import Login
from quorumlog.aio.lifetime import Lifetime
from quorumlog.aio.producer import Producer
from quorumlog.aio.replies import Requester
from quorumlog.aio.rpc.tls import TlsFolder
from quorumlog.aio.table import TableFollower
from quorumlog.aio.timers import Checker
from quorumlog.aio.worker import Worker
from quorumlog.errors import DeliveryFailed, FailedBatch, client_closed, leaving
from quorumlog.util.durations import Timeout, limit
from quorumlog.util.process import PROCESS, check_process
from quorumlog.waiting import OnWaiting

# For the pytest plugin, which keeps tests away from the real cluster.
CLIENTS: weakref.WeakValueDictionary[int, ClientBase] = weakref.WeakValueDictionary()
ON_NEW_CLIENT: list[Callable[[ClientBase], None]] = []


class ClientBase:
    """The connection and the open parts of a `Client`."""

    def __init__(
        self,
        bootstrap: str | Sequence[str] | None,
        client_id: str,
        on_waiting: OnWaiting | None = None,
        tls: TlsFolder | None = None,
        login: Login | None = None,
        lazy: bool = False,
    ) -> None:
        addresses, files = bootstrap_addresses(bootstrap), tls_of(bootstrap, tls)
        self._configured = partial(Cluster, addresses, client_id, on_waiting=on_waiting, tls=files, login=login)
        self._new_cluster: Callable[[random.Random], Cluster] = self._configured
        self._lazy, self._from_environment = lazy, bootstrap is None
        for hook in ON_NEW_CLIENT:
            hook(self)
        self._set_up()
        CLIENTS[id(self)] = self

    def _set_up(self) -> None:
        self._cluster = self._new_cluster(random.Random())
        self._lifetime = Lifetime(self._cluster)
        self._process = PROCESS.generation
        self._open: dict[Worker | Consumer | Checker | Requester | TableFollower, None] = {}
        self._lost: list[FailedBatch] = []
        """Undelivered batches, kept until a `close` has reported them. A cancelled `close` reports nothing."""

    async def connect(self, *, timeout: Timeout = CONNECT_SECONDS) -> None:
        """Connect to the cluster. `quorumlog.aio.connect` calls this.

        Raises:
            ConnectionFailed: no node answered.
        """
        await self._lifetime.start()
        await self._cluster.connect(limit("timeout", timeout))

    def _copy_for_child(self) -> Self:
        """Return a client of the same cluster that shares no connection, producer or random state with this one."""
        child = copy.copy(self)
        child._set_up()
        known, cluster = self._cluster.cache, child._cluster
        cluster.cache.nodes = dict(known.nodes)  # the bootstrap nodes may be gone by now
        cluster.cache.cluster_id = cluster.pool.cluster_id = known.cluster_id
        return child

    async def _start(self) -> None:
        """Start the background work, without waiting for a node."""
        await self._lifetime.start()
        self._cluster.start()

    async def _reopen(
        self, new_cluster: Callable[[random.Random], Cluster], producers: Iterable[Producer[Any, Any]]
    ) -> None:
        """After `close`, start afresh on another cluster, with these of its producers."""
        self._new_cluster = new_cluster
        self._set_up()
        await self._start()
        for producer in producers:
            producer._set_up(self._cluster)
            self._adopt(producer)

    def _adopt(self, producer: Producer[Any, Any]) -> Producer[Any, Any]:
        self._lifetime.add(producer)
        if producer._transactions is not None:
            self._lifetime._spawn(producer._transactions.start)
            self._pair_consumers()
        return producer

    def _pair_consumers(self) -> None:
        """A transactional id names this program across restarts, so its groups need not wait for a crashed instance."""
        if managers := [one._transactions for one in self._lifetime.producers() if one._transactions is not None]:
            consumers = [part for part in list(self._open) if isinstance(part, Consumer)]
            for consumer in consumers:
                consumer._pair_with(managers[-1].identity.name, consumers)

    def _remember(self, part: Worker | Consumer | Checker | Requester | TableFollower) -> None:
        # This may run concurrently: the blocking client calls it from any thread.
        self._open[part] = None
        self._lifetime.add_reader(part)
        for other in list(self._open):
            if other.closed:
                self._open.pop(other, None)

    async def close(self, *, timeout: Timeout = None) -> None:
        """Close open consumers, flush and close open producers, and disconnect.

        If this is cancelled, call it again to finish. `async with` does that itself, with `timeout=0`, and adds
        undelivered records to the cancellation as a note.

        Args:
            timeout: records that are not acknowledged by then fail. Consumers may use half of it. With None, each
                producer and consumer uses its own default.

        Raises:
            DeliveryFailed: records were not delivered. Other failures are attached as notes.
            QuorumlogError: closing a consumer failed.
        """
        if self._process != PROCESS.generation or self._cluster.pool.ended_with_loop:
            return
        if not self._cluster.pool.closed:
            self._cluster.pool.check_loop()
        until = limit("timeout", timeout)
        deadline = release_deadline = Deadline(until)
        lifetime = self._lifetime
        lifetime.closing = True
        if until is not None and lifetime.producers():
            release_deadline = Deadline(until / 2)  # a hanging callback must leave time to deliver records
        errors: list[Exception] = []
        while self._open or lifetime.producers():  # repeat for those created meanwhile
            # Producers last, because consumers' callbacks may still send.
            for part in list(self._open) or lifetime.producers():
                left = (deadline if isinstance(part, Producer) else release_deadline).left()
                try:
                    await (part.close() if timeout is None else part.close(timeout=left))
                except Exception as error:  # noqa: BLE001 - raised below, after all parts are closed
                    if isinstance(part, Producer) and isinstance(error, DeliveryFailed):
                        self._lost += error.batches
                    else:
                        errors.append(error)
                if isinstance(part, Producer):
                    lifetime.remove(part)
                else:
                    self._open.pop(part, None)
        await self._cluster.close()
        await lifetime.close()
        lost, self._lost = [*lifetime.failed, *self._lost], []
        lifetime.failed.clear()
        if lost:
            errors.insert(0, DeliveryFailed(lost))
        if errors:
            first, *others = errors
            for other in others:
                first.add_note(f"while closing the client: {other}")
            raise first

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            with leaving("client", error):
                await self.close()
        except asyncio.CancelledError as cancelled:
            # Nothing calls `close` again after `async with`, and a group member left running would keep its partitions.
            with leaving("client", cancelled):
                await self.close(timeout=0)
            raise

    def _interrupt_jobs(self, error: BaseException | None) -> None:
        for part in list(self._open):
            if isinstance(part, Worker):
                part._interrupt(error)

    def _check_usable(self) -> None:
        check_process(self._process, "client")
        if self._cluster.pool.closed:
            self._cluster.pool.check_not_ended()
            raise client_closed()
