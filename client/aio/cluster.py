"""The cluster as one client sees it: connecting, and keeping its metadata up to date."""

import asyncio
import contextlib
import random
import weakref
from collections.abc import Iterable
from functools import partial
from typing import Any

from grpc import aio

from quorumlog.aio.background import Background
from quorumlog.aio.credentials import Login
from quorumlog.aio.rpc.channels import Connection, rpc_failed
from quorumlog.aio.rpc.requests import (
    ATTEMPT_SECONDS,
    CERTAIN_SECONDS,
    METADATA_SECONDS,
    STALLED_SECONDS,
    Call,
    Deadline,
    Requests,
    ask_metadata,
    ask_nodes,
    ask_status,
    forget_task,
)
from quorumlog.aio.rpc.tls import ClientTls
from quorumlog.core.arguments import require_text
from quorumlog.core.key_places import KeyPlaces
from quorumlog.core.metadata import Topic
from quorumlog.errors import (
    QuorumlogError,
    TimedOut,
    UnknownTopic,
    WrongCluster,
    client_closed,
    from_wire,
)
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import kind_of, with_name
from quorumlog.util.backoff import full_jitter
from quorumlog.util.clock import monotonic
from quorumlog.waiting import OnWaiting

__all__ = [
    "ATTEMPT_SECONDS",
    "CERTAIN_SECONDS",
    "METADATA_SECONDS",
    "STALLED_SECONDS",
    "Call",
    "Cluster",
    "Deadline",
    "ask_nodes",
    "ask_status",
]

# The time limit of one metadata request, which all waiting callers share.
REFRESH_SECONDS = 30.0
# Longer than an election. A node that names no leader for this long may be cut off, and wrong about who is up.
LEADERLESS_SECONDS = 2.0
# The interval between refreshes of the node list. All known nodes may be replaced without any call failing.
KEEP_UP_SECONDS = 30.0
# The same while a topic has a queue that is ordered by key. Until a producer knows of added partitions, it leaves
# messages in a key's old partition, which its later ones overtake.
ORDERED_KEEP_UP_SECONDS = 2.0
# A connected node saves the handshake with the metadata leader. After this long the others are asked as well.
SHORTCUT_SECONDS = 0.75


class Cluster(Requests):
    """Adds the discovery of nodes and topics to `Requests`, whose arguments it takes."""

    def __init__(
        self,
        bootstrap: list[str],
        client_id: str,
        rng: random.Random,
        on_waiting: OnWaiting | None = None,
        tls: ClientTls | None = None,
        login: Login | None = None,
    ) -> None:
        super().__init__(bootstrap, client_id, rng, on_waiting, tls, login)
        self._leaderless_since: dict[str, float] = {}
        """Since when each topic has lacked a leader. Reset whenever that makes the client ask another node."""
        self.key_places: dict[str, KeyPlaces] = {}
        """What lookups have learned, by topic."""
        self._keeping_up: Background[None] | None = None
        self._watching_ordered: Background[None] | None = None
        """Set from the first sight of a topic that has an ordered queue."""
        self._refreshing: dict[frozenset[str], Background[dict[str, QuorumlogError]]] = {}

    async def connect(self, timeout: float | None) -> None:
        """Reach any node and learn who the others are.

        Raises:
            ConnectionFailed: none answered; it names each address and what is wrong with it.
        """
        call = self._metadata_call(pb.MetadataRequest(no_topics=True))

        async def reached(connection: Connection, seconds: float) -> None:
            told, connection.nodes = connection.nodes, None
            if told is not None and not self.cache.nodes:
                self._learn(connection.address, told)
                return
            try:
                await call(connection, seconds)
            except aio.AioRpcError as error:
                # An uninitialized node counts as reached, because `cluster init` must be able to connect.
                if rpc_failed(connection.address, error).code != "NOT_FOUNDED":
                    raise

        await self._ask_anyone(reached, Deadline(timeout), METADATA_SECONDS)
        self.start()

    def start(self) -> None:
        """Keep the list of nodes up to date, until this object is closed or dropped."""
        if self._keeping_up is None:
            self._keeping_up = Background(partial(self._keep_up, weakref.ref(self)))

    @staticmethod
    async def _keep_up(reference: weakref.ref[Cluster]) -> None:
        while True:
            await asyncio.sleep(KEEP_UP_SECONDS)
            if (cluster := reference()) is None:
                return
            if cluster.cache.nodes or cluster.pool.used:  # a lazy client connects only at its first use
                await cluster.refresh_nodes()
            del cluster

    @staticmethod
    async def _watch_ordered(reference: weakref.ref[Cluster]) -> None:
        while True:
            await asyncio.sleep(ORDERED_KEEP_UP_SECONDS)
            if (cluster := reference()) is None:
                return
            if cluster.cache.listeners and any(topic.has_ordered_queue for topic in cluster.cache.topics.values()):
                await cluster.refresh_nodes()
            del cluster

    async def refresh_nodes(self) -> None:
        """Refresh the node list. Each known node is tried once, and failures are ignored."""
        call = self._metadata_call(pb.MetadataRequest(no_topics=True))
        for address in self._candidates():
            with contextlib.suppress(QuorumlogError):
                await self.ask(address, call, METADATA_SECONDS, awaited=False)
                if stale := self.cache.stale_topics():  # partitions may have been added
                    describe = self._metadata_call(pb.MetadataRequest(topics=stale))
                    await self.ask(address, describe, METADATA_SECONDS, awaited=False)
                break

    async def close(self) -> None:
        """Close every connection."""
        running = (self._keeping_up, self._watching_ordered, *self._refreshing.values(), *self._asking_leaders.values())
        tasks = [task for task in running if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.pool.close()

    # -- metadata

    def _metadata_call(self, request: pb.MetadataRequest) -> Call[dict[str, QuorumlogError]]:
        async def ask(connection: Connection, timeout: float) -> pb.MetadataResponse:
            return await connection.log.Metadata(request, timeout=timeout)

        async def call(connection: Connection, timeout: float) -> dict[str, QuorumlogError]:
            if request.no_topics:
                address, response = connection.address, await ask(connection, timeout)
            else:
                address, response = await self.prefer_current(ask, connection, timeout)
            return self._learn(address, response)

        return call

    def _learn(self, address: str, response: pb.MetadataResponse) -> dict[str, QuorumlogError]:
        if response.HasField("error") and response.error.code != pb.OK:
            raise from_wire(response.error)
        if self.cache.cluster_id and response.cluster_id and response.cluster_id != self.cache.cluster_id:
            raise WrongCluster(
                f"{address} belongs to another cluster than the nodes asked before",
                hint=kind_of(pb.WRONG_CLUSTER).hint,
                code="WRONG_CLUSTER",
            )
        failed = self.cache.update(response, address)
        if self._watching_ordered is None and any(topic.has_ordered_queue for topic in response.topics):
            self._watching_ordered = Background(partial(self._watch_ordered, weakref.ref(self)))
        self._adrift.pop(address, None)
        if response.stale or not response.cluster_leader.address:
            self._adrift[address] = None
        self._unaware.pop(address, None)
        if any(not partition.leader.address for topic in response.topics for partition in topic.partitions):
            self._unaware[address] = None
        self.pool.cluster_id = self.cache.cluster_id
        for error in failed.values():
            if error.retriable:
                raise error  # this node lags behind, another one may know
        return failed

    async def refresh(self, topics: Iterable[str], timeout: float | None) -> dict[str, QuorumlogError]:
        """Refresh the metadata of these topics, and return those that have errors.

        Concurrent callers share one request, which continues in the background if a caller times out.

        Raises:
            TimedOut: no answer within `timeout`; also the cluster's errors and connection failures.
        """
        wanted = frozenset(topics)
        if not wanted:
            return {}  # an empty request would ask for all topics
        deadline = Deadline(timeout)
        while True:
            task = self._refreshing.get(wanted)
            if task is None:
                task = Background(partial(self._refresh, wanted))
                self._refreshing[wanted] = task
                task.add_done_callback(partial(forget_task, self._refreshing, wanted))
            await asyncio.wait([task], timeout=deadline.left())
            if not task.done():
                raise TimedOut(
                    f"no metadata received for {', '.join(sorted(wanted))} within {timeout:g} s",
                    hint="raise the timeout, or run quorumlog doctor",
                )
            if task.cancelled():
                raise client_closed()
            error = task.exception()
            if not isinstance(error, QuorumlogError) or not error.retriable or timeout is not None:
                return task.result()

    async def _refresh(self, topics: frozenset[str]) -> dict[str, QuorumlogError]:
        call = self._metadata_call(pb.MetadataRequest(topics=sorted(topics)))
        now = monotonic()
        since = min(self._leaderless_since.pop(name, now) for name in topics)
        in_turn = now - since >= LEADERLESS_SECONDS
        failed = await self._ask_anyone(call, Deadline(REFRESH_SECONDS), METADATA_SECONDS, in_turn=in_turn)
        for name in topics:
            if (known := self.cache.topics.get(name)) is not None and None in known.leaders:
                self._leaderless_since[name] = monotonic() if in_turn else since
        return failed

    async def list_topics(self, timeout: float | None) -> tuple[int, list[Topic]]:
        """Return the metadata version of the node that answers, and all its topics except the internal ones."""

        async def call(connection: Connection, seconds: float) -> tuple[int, list[Topic]]:
            address, response = await self.prefer_current(ask_metadata, connection, seconds)
            self.cache.update(response, address)
            known = self.cache.topics
            return response.catalogue_version, [known[one.name] for one in response.topics if one.name in known]

        return await self.ask_anyone(call, timeout, METADATA_SECONDS)

    async def ask_with_topic[A](self, call: Call[A], name: str, deadline: Deadline) -> tuple[A, Topic | None]:
        """Like `ask_anyone`, and look a topic up in the same round trip. If that gives None, `topic` tells why."""
        require_text("topic", name, "pass the name as a str")

        async def look_up(connection: Connection, seconds: float) -> Topic | None:
            follows = connection.address != self.cache.cluster_leader
            describe = self._metadata_call(pb.MetadataRequest(topics=[name], current=follows))
            with contextlib.suppress(QuorumlogError, aio.AioRpcError):
                await describe(connection, min(seconds, METADATA_SECONDS))
                return known if (known := self.cache.topics.get(name)) and known.leaders else None
            return None

        async def both(connection: Connection, seconds: float) -> tuple[A, Topic | None]:
            lookup = asyncio.ensure_future(look_up(connection, seconds))
            try:
                return await self.ask(connection.address, call, seconds, awaited=False), await lookup
            finally:
                lookup.cancel()

        doubted, candidates = {*self._silent, *self._adrift, *self._unaware}, self._candidates()
        near = next((one for one in candidates if one not in doubted and self.pool.is_connected(one)), None)
        if near is None or near == candidates[0]:
            return await self._ask_anyone(both, deadline)

        async def ask_near() -> tuple[A, Topic | None] | None:
            try:
                return await self.ask(near, both, deadline.remaining(ATTEMPT_SECONDS), awaited=False)
            except QuorumlogError as error:
                if not error.retriable:
                    raise
                return None

        shortcut = asyncio.ensure_future(ask_near())
        tasks: list[asyncio.Task[Any]] = [shortcut]
        try:
            await asyncio.wait(tasks, timeout=SHORTCUT_SECONDS)
            if shortcut.done() and (answer := shortcut.result()):
                return answer
            tasks.append(usual := asyncio.ensure_future(self._ask_anyone(both, deadline)))
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return (shortcut.done() and shortcut.result()) or await usual
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def topic(self, name: str, timeout: float | None) -> Topic:
        """Fetch a topic's current metadata, because the cached topic may have been deleted and recreated.

        Raises:
            UnknownTopic: the topic does not exist. The node's other errors are raised too.
        """
        require_text("topic", name, "pass the name as a str")
        deadline = Deadline(timeout)
        failures = 0
        while True:
            failed = await self.refresh([name], deadline.left())
            error, known = failed.get(name), self.cache.topics.get(name)
            if error is None and known is not None and known.leaders:
                return known
            if error is None:
                error = UnknownTopic(
                    f"no topic {name!r}",
                    hint=with_name("create it: quorumlog topic create NAME", name),
                    code="UNKNOWN_TOPIC",
                )
            failures += 1
            if not error.retriable or deadline.passed:
                raise error
            self.waiting(error, deadline.began)
            await asyncio.sleep(deadline.remaining(full_jitter(failures, self.rng)))
