"""What a cluster of many nodes and groups costs each node: idle, and after one node's death.

An idle Raft group is quiesced. Two nodes then exchange one liveness ping per tick for all the groups that they share,
so ten times as many groups must cost no more.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple, override

from quorumlog.chaos.sim import wall
from quorumlog.chaos.sim.cluster.failures import NotConverged, Violation
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.core.peers.outbox import Lane, Packet

PARTITIONS_PER_TOPIC: Final = 1000
FALLING_ASLEEP_SECONDS: Final = 300.0
WINDOW_SECONDS: Final = 2.0
"""The length of each measurement."""
TURN_SECONDS: Final = 0.002
"""A node batches the packets of up to this long into one iteration, as a busy event loop does."""
POLL_SECONDS: Final = 0.02
PROGRESS_SECONDS: Final = 5.0
"""The real time between progress lines."""
DIFFERENCE_MAX: Final = 0.02
"""The allowed relative difference in idle messages between all Raft groups and a tenth of them."""


@dataclass(frozen=True, slots=True)
class Cost:
    """What a live node sends and does in a second: the mean, and for `_max` the busiest node."""

    groups: int
    packets: float
    messages: float
    """Raft messages, reports and forwarded requests inside the packets."""
    messages_max: float
    awake: float
    """Replicas that are ticked, at the end."""
    cpu_ms: float
    """CPU time in the product's code, which here has no sockets, encoding or RocksDB."""

    @override
    def __str__(self) -> str:
        return (
            f"{self.groups} groups; per node and second {self.packets:.0f} packets, {self.messages:.0f} messages "
            f"(busiest node {self.messages_max:.0f}), {self.cpu_ms:.1f} ms of CPU; {self.awake:.0f} replicas awake"
        )


class Costs(NamedTuple):
    """Idle with a tenth of the groups and with all; in the window after a death, and once all groups have leaders."""

    few: Cost
    idle: Cost
    failover: Cost
    degraded: Cost


class CountingWorld(World):
    """A world that counts packets and messages, and reports its progress."""

    def __init__(self, nodes: int, cpu: wall.CpuSplit, say: Callable[[str], None]) -> None:
        self.groups = 0
        self._packets = 0
        self._messages = Counter[int]()
        self._cpu = cpu
        self._say = say
        self._said_at = wall.seconds()
        super().__init__(1, nodes)
        self.faults.burst_max = TURN_SECONDS
        self._began = self.clock.now()

    @override
    def send(self, sender: SimNode, peer: int, lane: Lane, packet: Packet) -> None:
        """See World."""
        self._packets += 1
        if count := len(packet.raft) + len(packet.forwarded) + len(packet.forwarded_results):
            self._messages[sender.node_id] += count
        if not self._packets % 64 and wall.seconds() > self._said_at + PROGRESS_SECONDS:
            self.report(f"{self._awake()} replicas awake")
        super().send(sender, peer, lane, packet)

    @override
    def run_until(self, condition: Callable[[], bool], seconds: float, what: str) -> None:
        """Poll, because a condition that looks at every node costs more than the event before it."""
        until = self.clock.now() + seconds
        while not condition():
            if self.clock.now() >= until:
                raise NotConverged(f"{what} within {seconds:g} s")
            self.run(POLL_SECONDS)

    def report(self, text: str) -> None:
        """Print a line of progress."""
        self._said_at = wall.seconds()
        self._say(f"[{self.clock.now() - self._began:5.1f} s simulated; {self._cpu}] {text}")

    def _awake(self) -> int:
        return sum(len(broker.multi.awake) for broker in self.brokers().values())

    def leaders(self) -> int:
        """How many groups have a leader."""
        return sum(len(broker.context.leaders.serving) for broker in self.brokers().values())

    def idle_with(self, groups: int) -> Cost:
        """Create Raft groups up to a total of `groups`, let them quiesce, and measure."""
        self.report(f"creating {groups - self.groups} groups")
        while count := min(groups - self.groups, PARTITIONS_PER_TOPIC):
            create_topic(self, f"topic{self.groups}", count)
            self.groups += count
        self.run_until(lambda: not self._awake(), FALLING_ASLEEP_SECONDS, "the groups do not fall asleep")
        return self.measure("idle")

    def measure(self, title: str) -> Cost:
        """Run for one window."""
        self._packets = 0
        self._messages = Counter()
        cpu_seconds = self._cpu.product
        self.run(WINDOW_SECONDS)
        nodes = len(self.brokers())
        node_seconds = nodes * WINDOW_SECONDS
        cost = Cost(
            self.groups,
            self._packets / node_seconds,
            self._messages.total() / node_seconds,
            max(self._messages.values(), default=0) / WINDOW_SECONDS,
            self._awake() / nodes,
            1000 * (self._cpu.product - cpu_seconds) / node_seconds,
        )
        self.report(f"{title}: {cost}")
        return cost


def measure(nodes: int, groups: int, say: Callable[[str], None]) -> Costs:
    """Raises Violation if all groups cost more messages than a tenth of them while idle."""
    with wall.cpu_split() as cpu:
        world = CountingWorld(nodes, cpu, say)
        world.report(f"starting {nodes} nodes")
        world.found(120.0)
        few = world.idle_with(max(groups // 10, 1))
        idle = world.idle_with(groups)
        for less, more in ((few.packets, idle.packets), (few.messages, idle.messages)):
            if more > less * (1 + DIFFERENCE_MAX) + DIFFERENCE_MAX:
                raise Violation(f"{idle}; but {few}")
        leaders = world.leaders()
        world.nodes[nodes].crash()
        failover = world.measure(f"the {WINDOW_SECONDS:g} s after the death of node {nodes}")
        world.run_until(lambda: world.leaders() >= leaders, 60.0, "not all groups get a new leader")
        return Costs(few, idle, failover, world.measure("while it stays dead"))
