"""Asks every node what it is doing."""

import asyncio
import logging
from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from contextlib import suppress
from copy import copy
from typing import Final

from quorumlog.aio.activity.merging import merge_connections, merge_consumers, merge_queues
from quorumlog.aio.activity.types import ConnectionInfo, ConsumerInfo, QueueActivity
from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.cluster import ATTEMPT_SECONDS, METADATA_SECONDS, Cluster, Deadline
from quorumlog.aio.rpc.channels import Connection
from quorumlog.aio.rpc.requests import ask_nodes
from quorumlog.common.findings import nodes_named
from quorumlog.core.versions import is_before_0_9
from quorumlog.errors import NoLeader, QuorumlogError
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto.activity_pb2_grpc import ActivityStub
from quorumlog.util.durations import Timeout, limit

_log = logging.getLogger("quorumlog")

GRACE_SECONDS: Final = 0.5
"""How long to wait for a node that the others consider dead."""
RECHECK_SECONDS: Final = 1.2
"""A little longer than nodes take to notice that one of them hangs."""


class Activity:
    """What the cluster is doing now; `client.activity`.

    Each list takes one request to each node. It leaves out what the user may not see. The connections and
    consumers of a node that does not answer are missing too, and a warning is logged.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def queues(
        self, name: str | None = None, *, vhost: str | None = None, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> list[QueueActivity]:
        """Return all queues with their counts, transient ones included, or those of a virtual host or name.

        Without `vhost`, `name` is a stored name or a name in the virtual host "/".
        """
        request = ap.ActivityRequest(queues=True, vhost=vhost, queue=name)
        answers = await ask_activity(self._cluster, request, timeout)
        if not (queues := merge_queues(answers)) and all(one.cut_off for one in answers):  # they may have missed some
            message = "no node that reaches a majority of the cluster answers"
            raise NoLeader(message, hint="run quorumlog doctor", code="NO_LEADER")
        return queues

    async def connections(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> list[ConnectionInfo]:
        """Return the user's connections of all protocols; with `describe` on the cluster, everybody's."""
        return merge_connections(await self._ask_all(ap.ActivityRequest(connections=True), "connections", timeout))

    async def consumers(
        self, queue: str | None = None, *, vhost: str | None = None, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> list[ConsumerInfo]:
        """Return the consumers of queues and the members of groups, or the consumers of a virtual host or queue.

        Each has the 10 oldest jobs that it holds, or 1,000 if `queue` is given.
        """
        return merge_consumers(await self._ask_all(consumers_request(queue, vhost), "consumers", timeout))

    async def _ask_all(self, request: ap.ActivityRequest, what: str, timeout: Timeout) -> list[ap.ActivityResponse]:
        answers = await ask_activity(self._cluster, request, timeout)
        if silent := await silent_nodes(self._cluster, (one.node_id for one in answers)):
            _log.warning("left out for lack of an answer: the %s of %s", what, nodes_named(silent))
        return answers

    async def close_connection(
        self, connection_id: str, reason: str = "", *, timeout: Timeout = DEFAULT_TIMEOUT
    ) -> bool:
        """Close a connection, which returns its jobs to their queues. False if there is no such connection.

        `connection_id` is as `connections` lists it, and the node logs `reason`.
        Only an administrator may close another user's. A gRPC connection closes within a second.
        """
        request = ap.CloseConnectionRequest(connection_id=connection_id, reason=reason)
        deadline = Deadline(limit("timeout", timeout))

        async def call(connection: Connection, seconds: float) -> ap.CloseConnectionResponse:
            return await ActivityStub(connection.calls).CloseConnection(request, timeout=seconds)

        await self._cluster.connect(deadline.left())
        for node in self._cluster.cache.nodes.values():
            if connection_id.startswith(f"{node.node_id}-"):
                return (await self._cluster.ask(node.address, call, deadline.remaining(ATTEMPT_SECONDS))).found
        return False


def consumers_request(queue: str | None, vhost: str | None) -> ap.ActivityRequest:
    """Return the request of `Activity.consumers`."""
    return ap.ActivityRequest(consumers=True, vhost=vhost, queue=queue, jobs=10 if queue is None else 1000)


async def ask_activity(cluster: Cluster, request: ap.ActivityRequest, timeout: Timeout) -> list[ap.ActivityResponse]:
    """Return the answers of the nodes that can be reached, at least one."""
    deadline = Deadline(limit("timeout", timeout))
    answers: dict[int, ap.ActivityResponse] = {}
    asked: dict[int, asyncio.Task[None]] = {}
    errors: list[QuorumlogError] = []

    async def call(connection: Connection, seconds: float) -> ap.ActivityResponse:
        known = request
        if request.mqtt_filters and is_before_0_9(connection.version):  # until 0.10: 0.8 refuses the field
            known = copy(request)
            known.mqtt_filters = False
        return await ActivityStub(connection.calls).DescribeActivity(known, timeout=seconds)

    async def ask(address: str) -> None:
        try:
            answer = await cluster.ask(address, call, deadline.remaining(ATTEMPT_SECONDS))
            answers[answer.node_id] = answer
        except QuorumlogError as error:
            errors.append(error)

    def live() -> set[int]:
        return {node_id for answer in answers.values() for node_id in answer.live_nodes}

    async def ask_known_nodes() -> None:
        for node_id in cluster.cache.nodes.keys() - asked.keys():
            asked[node_id] = asyncio.create_task(ask(cluster.cache.nodes[node_id].address))
        while pending := {node_id: task for node_id, task in asked.items() if not task.done()}:
            if any(not one.cut_off for one in answers.values()) and live().isdisjoint(pending):
                await asyncio.wait(pending.values(), timeout=GRACE_SECONDS)
                break
            done, _ = await asyncio.wait(pending.values(), timeout=RECHECK_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            if answers and not done and await _seem_dead(cluster, pending.keys(), answers.keys()):
                break

    try:
        await ask_known_nodes()
        if not asked or live() - asked.keys():
            await cluster.connect(deadline.left())
            await ask_known_nodes()
    finally:
        for task in asked.values():
            task.cancel()
    if errors and not answers:
        raise min(errors, key=lambda error: error.retriable)
    return list(answers.values()) or [await cluster.ask_anyone(call, deadline.left())]


async def silent_nodes(cluster: Cluster, answered: Iterable[int]) -> list[int]:
    """Return the members other than those that have answered a request to all."""
    heard = set(answered)
    silent = cluster.cache.nodes.keys() - heard
    address = next((node.address for node in cluster.cache.nodes.values() if node.node_id in heard), None)
    if silent and address is not None:
        with suppress(QuorumlogError):  # the cache may still have a node that was removed
            silent &= {node.node_id for node in (await cluster.ask(address, ask_nodes, METADATA_SECONDS)).nodes}
    return sorted(silent)


async def _seem_dead(cluster: Cluster, silent: AbstractSet[int], answered: AbstractSet[int]) -> bool:
    """Whether the nodes that have answered no longer hear the silent ones. A node that is only slow is still heard."""

    async def call(connection: Connection, seconds: float) -> ap.ActivityResponse:
        return await ActivityStub(connection.calls).DescribeActivity(ap.ActivityRequest(), timeout=seconds)

    async def agrees(address: str) -> bool:
        try:
            return silent.isdisjoint((await cluster.ask(address, call, GRACE_SECONDS, awaited=False)).live_nodes)
        except QuorumlogError:
            return False

    nodes = cluster.cache.nodes
    return all(await asyncio.gather(*(agrees(nodes[one].address) for one in nodes.keys() & answered)))
