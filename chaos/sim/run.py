"""One seed: a cluster at work under faults, then a quorum that is healed and must converge while others stay dead."""

import random
from collections.abc import Callable, Collection
from typing import Final, override

from quorumlog.chaos.sim.checks.final import FinalChecks
from quorumlog.chaos.sim.checks.invariants import Invariants
from quorumlog.chaos.sim.checks.queues import occupied
from quorumlog.chaos.sim.clients.load import Load
from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.failures import NotConverged, Violation
from quorumlog.chaos.sim.cluster.logs import committed_offsets
from quorumlog.chaos.sim.cluster.plane import LyingPlane
from quorumlog.chaos.sim.cluster.settled import is_placed, laggard
from quorumlog.chaos.sim.cluster.swarm import BRIEF, PARTITIONS, Swarm
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.chaos.sim.faults import processes, schedule
from quorumlog.chaos.sim.faults.context import FaultContext
from quorumlog.chaos.sim.faults.schedule import Stroke
from quorumlog.node.coordination.view import CoordinationView
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.storage.log.reads import find_damage

GROUPS_PARTITIONS: Final = 4
"""The partitions of `__groups`: fewer than usual, so that each is busier."""

SETTLING_SECONDS: Final = 90.0
"""The time for a healed quorum to converge. It allows for clients' open requests to time out and be retried."""

QUIET_SECONDS: Final = 1.0


class SwarmWorld(World):
    """The world of a seed: on some seeds every node asks a coordination plane that lies."""

    def __init__(self, swarm: Swarm) -> None:
        self._lying = swarm.lying_plane
        super().__init__(
            swarm.seed,
            swarm.nodes,
            group_settings=GroupSettings(target_interval_seconds=0.3),
            pace=swarm.pace,
            groups_partitions=GROUPS_PARTITIONS,
        )

    @override
    def coordination(self, node_id: int) -> CoordinationView:
        """See World."""
        if not self._lying:
            return super().coordination(node_id)
        self.count("fault lying_plane")
        return LyingPlane(random.Random(self.rng.getrandbits(64)), sorted(self.nodes))


class Run:
    """The simulation of one seed.

    Args:
        strokes: the numbers of those faults of its schedule that shall happen; None for all.
    """

    def __init__(self, swarm: Swarm, strokes: Collection[int] | None = None) -> None:
        self.swarm = swarm
        self.seed = swarm.seed
        self.world = SwarmWorld(swarm)
        self.invariants = Invariants(self.world)
        Admission(self.world)
        drawn = schedule.draw(swarm.rng, swarm.seconds, swarm.kinds_share)
        self.schedule: list[Stroke] = [one for one in drawn if strokes is None or one.number in strokes]
        self._load: Load | None = None
        self._field: FaultContext | None = None
        self.dead: list[int] = []
        self._healed_at: dict[int, float] = {}  # by each node's own clock
        self.began = self.world.clock.now()

    @property
    def acked(self) -> int:
        """How many records were acknowledged."""
        return self._load.acked if self._load is not None else 0

    @property
    def load(self) -> Load:
        """The clients, once the cluster is prepared."""
        assert self._load is not None, "nothing is prepared yet"
        return self._load

    @property
    def field(self) -> FaultContext:
        """The context for faults, once the cluster is prepared."""
        assert self._field is not None, "nothing is prepared yet"
        return self._field

    def go(self) -> None:
        """Run all phases. Raises SimulationFailed, or whatever the product's code raises."""
        self.prepare()
        self.strike()
        self.heal()
        self.converge()

    def prepare(self) -> None:
        """Bootstrap the cluster, and create the topics."""
        world = self.world
        swarm = self.swarm
        self._bootstrap()
        configs = {"retention.bytes": str(swarm.retention_bytes), "max.message.bytes": "1400"}
        for name, partitions in PARTITIONS.items():
            create_topic(world, name, partitions, configs, replicas=swarm.replicas)
        create_topic(world, BRIEF, 1, replicas=swarm.replicas)
        self._load = Load(world, swarm)
        self._field = FaultContext(
            world,
            topics=dict(PARTITIONS),
            brief=BRIEF,
            replicas=swarm.replicas,
            replace_member=self.load.replace_member,
        )

    def _bootstrap(self) -> None:
        self.world.found()

    def strike(self) -> None:
        """The safety phase: clients work while faults are injected."""
        self.world.faults = self.swarm.faults
        self.load.begin()
        if self.swarm.snapshot_seconds:
            self._snapshot_later(random.Random(self.swarm.rng.getrandbits(64)))
        schedule.begin(self.field, self.schedule)
        world = self.world
        began = world.clock.now()
        operations = world.counts["operations"]
        try:
            world.run(self.swarm.seconds)
        finally:
            world.count("operations_under_faults", world.counts["operations"] - operations)
            world.count("seconds_under_faults", round(world.clock.now() - began))

    def _snapshot_later(self, rng: random.Random) -> None:
        """Force snapshots at random times, so that logs are trimmed and lagging replicas are sent snapshots."""

        def snapshot() -> None:
            processes.snapshot(self.field, rng)
            self._snapshot_later(rng)

        self.field.later(rng.expovariate(1.0 / self.swarm.snapshot_seconds), snapshot)

    def heal(self) -> None:
        """A quorum is healed, the network is perfect, and everybody else stays dead."""
        world = self.world
        self.load.end()
        self.field.over = True
        world.tell("the faults are over")
        self.field.atlas.look()
        self.dead = self._choose_dead()
        world.count("healed_without_some", int(bool(self.dead)))
        for node_id in self.dead:
            node = world.nodes[node_id]
            node.dead = True
            if node.opened is not None:
                node.crash()
        world.tell(f"nodes {self.dead} stay dead, the others are healed")
        for node in world.nodes.values():
            node.clock.set_rate(1.0)
            node.clock.set_wall_offset(0.0)
        world.heal()
        for node in world.nodes.values():
            node.on_clock_changed()
        self._healed_at = {node.node_id: node.clock.now() for node in world.nodes.values()}

    def _choose_dead(self) -> list[int]:
        """Nodes without which every group still has a majority of replicas that have lost nothing."""
        world = self.world
        rng = self.swarm.rng
        alive = sorted(node_id for node_id, node in world.nodes.items() if not node.dead)
        dead: list[int] = []
        wanted = 0 if self.field.making else rng.randint(0, (len(alive) - 1) // 2)
        for node_id in rng.sample(alive, len(alive)):
            rest = [other for other in alive if other != node_id]
            if len(dead) < wanted and self.field.atlas.is_quorum(rest):
                dead.append(node_id)
                alive = rest
        return sorted(dead)

    def converge(self) -> None:
        """The liveness phase: wait until the cluster has converged, and run the final checks."""
        self._wait(lambda: not self.field.leaving, "a node's removal is neither completed nor cancelled")
        self._wait(lambda: self.load.settled, "producers do not get their outcomes")
        self._wait(self._consumed, "the groups do not catch up")
        # Test an expelled member's commits now. Under faults, its stream usually breaks before it is expelled.
        mute = self.load.mute_member()
        self._wait(self._all_members, "a node is not admitted")
        self._wait(lambda: self._scrubbed() and self._repaired(), "damaged entries are not found and repaired")
        self._check_disks()
        self._wait(lambda: is_placed(self.world, self.dead), "Raft groups do not reach their target assignments")
        self._wait(lambda: mute.dead, "a member that answers no pings is not expelled")
        self._wait(lambda: not laggard(self.world), "replicas do not become equal")
        self.world.run(QUIET_SECONDS)
        self._wait_until_empty(occupied)
        # What a producer has given up may have been committed only now, by a new leader.
        self._wait(
            lambda: is_placed(self.world, self.dead) and not laggard(self.world) and self._consumed(),
            "replicas keep moving or changing, or the consumer groups do not catch up again",
        )
        self.world.tell("everything has settled")
        FinalChecks(self.world, self.load, self.invariants).check()

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        until = self.world.clock.now() + SETTLING_SECONDS
        while not condition():
            if self.world.clock.now() >= until:
                raise NotConverged(f"seed {self.seed}: {what} within {SETTLING_SECONDS:.0f} s", laggard(self.world))
            self.world.run(0.25)

    def _wait_until_empty(self, in_use: Callable[[World], set[str]]) -> None:
        """Wait until each resource has been empty once. They need not all be empty together, since consumers keep
        reading.
        """
        until = self.world.clock.now() + SETTLING_SECONDS
        left = in_use(self.world)
        while left:
            if self.world.clock.now() >= until:
                raise Violation(f"seed {self.seed}: never empty within {SETTLING_SECONDS:.0f} s: {sorted(left)}", 0)
            self.world.run(0.05)
            left &= in_use(self.world)

    def _scrubbed(self) -> bool:
        """Whether every node has read all its logs through since the faults were over."""
        for node_id, node in self.world.nodes.items():
            last_pass = node.broker.parts.scrubber.last_pass if node.broker is not None else None
            if not node.dead and (last_pass is None or last_pass.began_at < self._healed_at[node_id]):
                return False
        return True

    def _repaired(self) -> bool:
        """Whether no node knows of a damaged entry."""
        brokers = self.world.brokers().values()
        return not any(replica.log.has_damage for broker in brokers for replica in broker.multi.replicas.values())

    def _check_disks(self) -> None:
        """Read every log from disk, to check that no damage went undetected."""
        for node_id, broker in self.world.brokers().items():
            for group_id, replica in broker.multi.replicas.items():
                first = replica.log.first_index()
                last = replica.log.last_index()
                damaged = find_damage(self.world.nodes[node_id].storage, group_id, first, last)
                if damaged:
                    what = f"entries {damaged} of group {group_id} are damaged on node {node_id}, undetected"
                    raise Violation(f"seed {self.seed}: {what}", group_id)

    def _consumed(self) -> bool:
        brokers = self.world.brokers()
        for group, topics in self.load.groups.items():
            committed = committed_offsets(self.world, group)
            for name in topics:
                topics_known = [broker.catalogue.topic(name) for broker in brokers.values()]
                if None in topics_known:
                    return False
                topic = topics_known[0]
                assert topic is not None
                for partition in topic.partitions:
                    ends = [
                        broker.multi.replicas[partition.group_id].high_watermark
                        for broker in brokers.values()
                        if partition.group_id in broker.multi.replicas
                    ]
                    if not ends or committed.get((topic.topic_id, partition.partition), 0) < max(ends):
                        return False
        return True

    def _all_members(self) -> bool:
        return all(node.running for node in self.world.nodes.values() if not node.dead)
