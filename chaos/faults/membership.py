"""Membership faults: replicas are reassigned, or a node is drained or replaced."""

import asyncio
import contextlib
import random
import signal
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from itertools import cycle
from typing import Any, override

from quorumlog import aio
from quorumlog.aio.managing.cluster_admin import ClusterAdmin
from quorumlog.chaos.cluster.observer import METADATA
from quorumlog.chaos.cluster.supervisor import Node
from quorumlog.chaos.faults.fault import Fault, Layout
from quorumlog.errors import InvalidRequest, QuorumlogError
from quorumlog.records import TopicPartition

LOOK_SECONDS = 0.2
CALL_SECONDS = 5.0
MOVES = 16
END_SECONDS = 60.0


class Administration(Fault):
    """Something that an operator asks of the cluster, in the background; the cluster carries it out by itself."""

    patience_seconds = 120.0

    @override
    async def start(self) -> None:
        self.aim()
        self.meanwhile(self._run())

    async def _run(self) -> None:
        async with self.connect() as client:
            await self.change(client.cluster)

    def connect(self) -> aio.Connecting:
        """Connect as an operator, however long it takes."""
        bootstrap = [node.client_address for node in self.scene.supervisor.nodes]
        return aio.connect(bootstrap, client_id=f"chaos-{self.kind}", timeout=None)

    @abstractmethod
    def aim(self) -> None:
        """Set `targets`."""

    @abstractmethod
    async def change(self, cluster: ClusterAdmin) -> None:
        """Request the change, and record it in `effect`."""


class Reassign(Administration):
    """Partitions are moved to other nodes, one after the other."""

    kind = "reassign"
    needs_room = True

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw a list of moves to cycle through."""
        nodes = range(1, layout.nodes + 1)
        moves = [[rng.randrange(layout.partitions), rng.sample(nodes, layout.replicas)] for _ in range(MOVES)]
        return {"topic": layout.topic, "moves": moves}

    @override
    def aim(self) -> None:
        self.targets = [self.parameters["topic"]]

    @override
    async def change(self, cluster: ClusterAdmin) -> None:
        """Make the next move when the last one is done."""
        for partition, numbers in cycle(self.parameters["moves"]):
            place = TopicPartition(*await self.scene.sight.resolve(self.parameters["topic"], partition))
            nodes = [self.scene.supervisor.node(number).node_id for number in numbers]
            # If it is refused, or times out because of another fault, go on to the next move.
            with contextlib.suppress(QuorumlogError):
                changes = await cluster.reassign({place: nodes}, timeout=CALL_SECONDS)
                if changes:
                    await self._until_moved(cluster, place)
                    self.effect.setdefault("moves", []).append([place.partition, list(changes[0].before), nodes])
            await asyncio.sleep(LOOK_SECONDS)

    async def _until_moved(self, cluster: ClusterAdmin, place: TopicPartition) -> None:
        while True:
            moving = {TopicPartition(one.topic, one.partition) for one in await cluster.moving() if not one.settled}
            if place not in moving:
                return
            await asyncio.sleep(LOOK_SECONDS)


class Drain(Administration):
    """Drains a node, and ends the drain afterwards. The cluster has capacity for only one drain at a time."""

    kind = "drain"
    needs_room = True

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the node."""
        return {"node": rng.randint(1, layout.nodes)}

    @override
    def aim(self) -> None:
        """Target the node's replicas; the node itself keeps serving."""
        self.targets = [f"replicas of node {self.parameters['node']}"]

    @override
    async def change(self, cluster: ClusterAdmin) -> None:
        """Drain the node, and always call `end` afterwards."""
        async with self.scene.emptying:
            node = self.scene.supervisor.node(self.parameters["node"])
            node_id = node.node_id
            try:
                await self.empty(cluster, node)
            finally:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(END_SECONDS):
                        await self.end(cluster, node, node_id)

    async def empty(self, cluster: ClusterAdmin, node: Node) -> None:
        """Balance first, so that the node has replicas to move. Then keep it drained until the fault stops."""
        await insist(lambda: cluster.balance(timeout=CALL_SECONDS))
        moved = await insist(lambda: cluster.drain(node.node_id, timeout=CALL_SECONDS))
        while True:
            told = await self.scene.sight.status(node.number)
            if told is not None and all(replica.topic == METADATA for replica in told.replicas):
                break
            await asyncio.sleep(LOOK_SECONDS)
        self.effect = {"node_id": node.node_id, "replicas_moved": len(moved)}
        await asyncio.Event().wait()  # until cancelled

    async def end(self, cluster: ClusterAdmin, node: Node, node_id: int) -> None:
        """End the drain."""
        await insist(lambda: cluster.drain(node_id, end=True, timeout=CALL_SECONDS))


class Replace(Drain):
    """A node is drained, removed and stopped, and a new node with another id replaces it."""

    kind = "replace"

    @override
    async def empty(self, cluster: ClusterAdmin, node: Node) -> None:
        """Remove it as soon as the cluster allows that."""
        await insist(lambda: cluster.drain(node.node_id, timeout=CALL_SECONDS))
        while await _is_member(cluster, node.node_id):
            with contextlib.suppress(QuorumlogError):  # it is not empty yet
                await cluster.remove(node.node_id, timeout=CALL_SECONDS)
            await asyncio.sleep(LOOK_SECONDS)

    @override
    async def end(self, cluster: ClusterAdmin, node: Node, node_id: int) -> None:
        """End the drain if the node was not removed; otherwise stop it and add its successor."""
        if await _is_member(cluster, node_id):
            await super().end(cluster, node, node_id)
            return
        node.hold()
        try:
            node.signal(signal.SIGTERM)
            await node.until_ended()
            node.succeed()
        finally:
            node.release()
        await insist(lambda: cluster.add(node.peer_advertised, timeout=CALL_SECONDS))
        await insist(lambda: cluster.balance(timeout=CALL_SECONDS))
        self.effect = {"removed": node_id, "added": node.node_id}


async def insist[A](call: Callable[[], Awaitable[A]]) -> A:
    """Make a call again until it succeeds: what is refused now, because of another fault, is possible later."""
    while True:
        try:
            return await call()
        except QuorumlogError:
            await asyncio.sleep(LOOK_SECONDS)


async def _is_member(cluster: ClusterAdmin, node_id: int) -> bool:
    """Ask the metadata leader, which confirms its leadership before it refuses. Any other node may be out of date."""

    async def ask() -> bool:
        try:
            await cluster.drain(node_id, end=True, validate_only=True, timeout=CALL_SECONDS)
        except InvalidRequest:
            return False
        return True

    return await insist(ask)
