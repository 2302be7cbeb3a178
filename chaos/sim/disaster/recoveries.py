"""Operators who recover groups by hand: at a bad moment, from any replica, and twice."""

import random
from functools import partial
from itertools import permutations
from typing import Final, NamedTuple, override

from quorumlog.chaos.sim.cluster.node import CALLER, SimNode
from quorumlog.chaos.sim.cluster.stage import WatchedNode
from quorumlog.chaos.sim.cluster.watching import Watcher
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.chaos.sim.disaster.losses import Losses
from quorumlog.chaos.sim.faults import operators, processes
from quorumlog.chaos.sim.faults.context import FaultContext
from quorumlog.core.status import node_status, reach
from quorumlog.node.metadata.topics import CLUSTER_TOPIC
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb

MOMENTS_SECONDS: Final = (0.0, 0.0005, 0.003, 0.01, 0.1, 0.5, 2.0)
"""Choices of delay until the next fault: within a loop iteration, between syncs, or before or after an election."""

CLUSTER_APART_SECONDS: Final = 2.0

ALONE_SECONDS: Final = 0.2
"""The time between these steps: the other nodes stop, one starts, it is recovered, and the first other node returns."""


class Place(NamedTuple):
    """A partition as operators name it."""

    topic: str
    partition: int


CLUSTER: Final = Place(CLUSTER_TOPIC, 0)


class Recoveries(Watcher):
    """What `quorumlog cluster recover` does, and the ways to get it wrong."""

    def __init__(self, world: World, losses: Losses) -> None:
        self.world = world
        self.losses = losses
        self._cluster_recovered = 0, 0.0
        world.watchers.append(self)

    @override
    def on_recovered(self, node: WatchedNode, group_id: int, term: int) -> None:
        """See Watcher."""
        self.losses.end(group_id, term)
        self.world.count("recoveries")

    @override
    def on_deleted(self, node: WatchedNode, group_id: int, *, ended: bool) -> None:
        """Void a deleted topic's guarantees: if `__cluster` forgets the deletion, it returns with only what other nodes
        kept.
        """
        if ended:
            self.losses.end(group_id)

    def places(self) -> list[Place]:
        """Every partition of which a running node has a replica, `__cluster` first."""
        found = {
            _place(replica) for broker in self.world.brokers().values() for replica in broker.multi.replicas.values()
        }
        return sorted(found)

    def recover(self, place: Place, node: SimNode | None = None, *, unseen: bool = False) -> SimNode | None:
        """Recover a leaderless partition from the replica on `node`, or from the best one. Returns the node used, or
        None if there was nothing to recover. With `unseen`, the operator can reach only that node.
        """
        held = {
            other: replica
            for other in self.world.nodes.values()
            if other.broker is not None and not other.paused
            for replica in other.broker.multi.replicas.values()
            if _place(replica) == place and not other.broker.catalogue.has_ended(replica.group_id)
        }
        if not unseen and any(replica.raft.is_leader for replica in held.values()):
            return None
        if node is None:  # the next best, where a node refuses
            ranked = sorted(held, key=lambda one: _reach(one, held[one]), reverse=True)
            return next((one for one in ranked if self.recover(place, one, unseen=unseen) is not None), None)
        if node not in held or (place == CLUSTER and self._is_too_soon(node)):
            return None
        assert node.broker is not None
        answers: list[pb.RecoverResponse] = []
        request = pb.RecoverRequest(topic=place.topic, partition=place.partition, accept_loss=True)
        node.enter(partial(node.api.recover, CALLER, request, answers.append))
        if answers and answers[0].HasField("error"):
            return None
        if place == CLUSTER:
            self._cluster_recovered = node.node_id, self.world.clock.now()
        self.world.tell(f"{place.topic}[{place.partition}] is recovered from node {node.node_id}")
        return node

    def _is_too_soon(self, node: SimNode) -> bool:
        """A known gap: two nodes from which `__cluster` is recovered within a second may both take in a wiped one, and
        then there are two clusters that each have a part of its members.
        """
        recovered_from, at = self._cluster_recovered
        return node.node_id != recovered_from and self.world.clock.now() < at + CLUSTER_APART_SECONDS

    # ------------------------------------------------------------------------------------------------- faults

    def any_one(self, field: FaultContext, rng: random.Random) -> bool:
        """A partition is recovered, from the best replica or from any."""
        place = self._choose(rng)
        return place is not None and self.recover(place, rng.choice([None, field.running(rng)])) is not None

    def all_there_are(self, field: FaultContext, rng: random.Random) -> bool:
        """All leaderless partitions are recovered, in random order."""
        places = self.places()
        recovered = [self.recover(place) for place in rng.sample(places, len(places))]
        return any(recovered)

    def twice(self, field: FaultContext, rng: random.Random) -> bool:
        """A partition is recovered twice, from the same replica or from different ones."""
        place = self._choose(rng)
        second = field.running(rng)
        if place is None or second is None or self.recover(place, field.running(rng)) is None:
            return False

        def again() -> None:
            self.recover(place, second, unseen=True)

        self.world.after(rng.choice(MOMENTS_SECONDS), again)
        return True

    def in_vain(self, field: FaultContext, rng: random.Random) -> bool:
        """A partition is recovered, and its node loses power during or soon after that."""
        place = self._choose(rng)
        node = self.recover(place, field.running(rng)) if place is not None else None
        if node is None:
            return False

        def crash() -> None:
            if node.opened is not None:
                node.crash()
                self.world.start_later(node, rng.uniform(0.0, 3.0))

        self.world.after(rng.choice(MOMENTS_SECONDS), crash)
        return True

    def from_quarantine(self, field: FaultContext, rng: random.Random) -> bool:
        """A partition is taken from a database that a node has set aside, whoever else has it or leads it."""
        running = [node for node in field.nodes() if node.running]
        nodes = [node for node in running if not node.paused and node.database.moved]
        # A real node that was told it is not a member would refuse the operator.
        nodes = [node for node in nodes if not any(one.expels(node) for one in running if one is not node)]
        if not nodes:
            return False
        node = rng.choice(nodes)
        topic = rng.choice(sorted(field.topics))
        partition = rng.randrange(field.topics[topic])
        folder = rng.choice(sorted(node.database.moved))
        request = pb.RecoverRequest(
            topic=topic, partition=partition, accept_loss=True, from_quarantine=True, folder=folder
        )

        def answered(response: pb.RecoverResponse) -> None:
            field.tell(response.error.message or f"{topic}[{partition}] goes on from {folder} of node {node.node_id}")
            self.world.count("retrievals", not response.HasField("error"))

        assert node.broker is not None
        field.tell(f"{topic}[{partition}] is to be taken from {folder} of node {node.node_id}")
        node.enter(partial(node.api.recover, CALLER, request, answered))
        return True

    def after_a_move(self, field: FaultContext, rng: random.Random) -> bool:
        """`__cluster` is recovered from a node that has missed a move, and perhaps again from one that has not."""
        nodes = [node for node in field.nodes() if node.running]
        if len(nodes) < operators.NODES_MIN:
            return False
        behind, informed = rng.sample(nodes, 2)
        # Few nodes, so that often none of them had the group before.
        chosen = rng.sample([node.node_id for node in nodes if node is not behind], rng.randint(1, 2))
        if not operators.move(field, rng.choice(sorted(field.topics)), 0, chosen):
            return False
        first = rng.choice([0.3, 1.5, 3.0])
        second = rng.uniform(4.0, 9.0)
        processes.crash(field, behind, first + ALONE_SECONDS)
        if rng.random() < 0.5:
            field.later(first, partial(processes.crash, field, informed, second + ALONE_SECONDS))
            field.later(first + second, partial(self._go_on_from, CLUSTER, informed, field, rng))
        field.later(first, partial(self._go_on_from, CLUSTER, behind, field, rng))
        return True

    def from_behind(self, field: FaultContext, rng: random.Random) -> bool:
        """A partition is recovered from a replica that was cut off for a while, as often as not while it led."""
        shared = [
            (self.world.nodes[node_id], replica)
            for node_id, broker in self.world.brokers().items()
            for replica in broker.multi.replicas.values()
            if replica.partition is not None and len(replica.voters) > 2
        ]
        if not shared:
            return False
        node, replica = rng.choices(shared, [2 if one.leads else 1 for _, one in shared])[0]
        links = {link for other in self.world.nodes for link in permutations({node.node_id, other}, 2)}
        seconds = rng.uniform(2.0, 5.0)
        field.tell(f"node {node.node_id} is alone for {seconds:.1f} s")
        self.world.cut.update(links)
        field.later(seconds, partial(self._go_on_from, _place(replica), node, field, rng))
        field.later(seconds + 2 * ALONE_SECONDS, partial(self.world.cut.difference_update, links))
        return True

    def _go_on_from(self, place: Place, node: SimNode, field: FaultContext, rng: random.Random) -> None:
        for other in field.nodes():
            if other is not node:
                processes.crash(field, other, rng.uniform(3 * ALONE_SECONDS, 3.0))
        field.later(2 * ALONE_SECONDS, partial(self.recover, place, node))

    def _choose(self, rng: random.Random) -> Place | None:
        places = self.places()
        return rng.choice([CLUSTER, rng.choice(places), rng.choice(places)]) if places else None


def _place(replica: Replica) -> Place:
    return Place(replica.descriptor.topic, replica.descriptor.partition)


def _reach(node: SimNode, replica: Replica) -> tuple[int, int, bool, bool]:
    """A replica's rank, as `cluster recover` computes it. Where the command leaves the choice open, the simulated
    operator takes the most advanced replica.
    """
    assert node.broker is not None
    told = node_status(pb.NodeInfo(), node.broker.parts.reporting.status())
    return reach(next(one for one in told.replicas if one.group_id == replica.group_id))
