"""A cluster in which little happens, but what was said comes again, long after the replica that said it has gone.

A busy group mends a leader's wrong idea of a peer by itself: with the next entry, term or session. Here none of them
need come. After each mishap the group has to become whole with what it has, also if it was about to fall asleep.
"""

from collections import deque
from typing import ClassVar

from quorumlog.raft import NodeId
from tests.raft.memory_shell import Shell
from tests.raft.random_cluster import ROUNDS_TO_RECOVER, Frame, RandomCluster

ECHOES_MAX = 60


class EchoingCluster(RandomCluster):
    """A step is one mishap, and the time that it takes to mend it."""

    sizes: ClassVar[tuple[int, ...]] = (3, 3, 3, 5)
    damages: ClassVar[tuple[int, ...]] = (1,)

    def __init__(self, seed: int) -> None:
        self.said: deque[Frame] = deque(maxlen=ECHOES_MAX)
        super().__init__(seed)
        self.healed = True

    def run(self, steps: int) -> None:
        mishaps = (
            *(self.forget, self.forget, self.forget, self.place_again, self.place_again, self.wipe, self.crash),
            *(self.change_links, self.transfer, self.disturb, self.configure, self.propose),
        )
        for _ in range(steps):
            leader = self.become_whole()
            self.rng.choice((self.propose, self.read, self.compact))(leader)
            for _round in range(self.rng.randrange(3 * self.limits["election_ticks"])):
                self.settle()
            victim = self.rng.choice(list(self.shells.values()))
            echoes = [one for one in self.said if victim.node_id in (one.message.sender, one.message.to)]
            for _mishap in range(self.rng.choice((1, 1, 2, 3))):
                self.rng.choice(mishaps)(victim)
                self.echo(echoes)
                victim = self.shells.get(victim.node_id) or self.rng.choice(list(self.shells.values()))
        self.become_whole()

    def arrive(self, frame: Frame) -> None:
        self.said.append(frame)
        super().arrive(frame)

    def begin_anew(self, node_id: int) -> None:
        """One that does not know who is in its group has to be spoken to: see `RawNode`."""
        leader = self.newest_leader()
        if self.shells[node_id].node.configuration == self.checks.configurations[-1].configuration:
            super().begin_anew(node_id)
        elif leader is not None:
            super().begin_anew(node_id)
            leader.propose(b"not acknowledged by the one before")
        else:
            self.begin_session(node_id)

    def reconnect(self) -> None:
        """What nodes learn without their groups: who is silent, and who has been started again."""
        self.cut.clear()
        for peer in self.nodes:
            if peer not in self.shells:
                self.tell_of(peer, reset=False)
            elif not self.strict_sessions:
                for node_id in self.shells.keys() - {peer}:
                    self.hear(node_id, peer, self.sessions[peer])

    def echo(self, echoes: list[Frame]) -> None:
        """For a while these come again, among what is said now; and some of that is lost, or comes again too."""
        self.healed = False
        share = self.rng.choice((0.0, 0.05, 0.3))
        actions = (self.deliver, self.work, self.sync, self.tick)
        for _ in range(self.rng.choice((10, 40, 160, 640))):
            if echoes and self.rng.random() < share:
                self.arrive(self.rng.choice(self.rng.choice((echoes, self.said))))
            self.rng.choices(actions, (5, 5, 3, 2))[0](self.rng.choice(list(self.shells.values())))
            self.checks.watch()
        self.healed = True

    def place_again(self, victim: Shell) -> None:
        """The group lets a replica go, and takes a new one on the same node."""
        node_id, leader = NodeId(victim.node_id), self.become_whole()
        others = [one for one in leader.node.configuration.voters if one != node_id]
        self.ask(leader, others, ())
        for _round in range(2):
            self.settle()
        self.delete(victim)
        if node_id not in self.shells:
            self.rebirth(node_id)
            self.ask(leader, others, [node_id])

    def become_whole(self) -> Shell:
        """Returns the leader once every replica counts, and has applied all there is. Nobody proposes anything."""
        self.reconnect()
        for _round in range(ROUNDS_TO_RECOVER):
            leader = self.newest_leader()
            if leader is not None and self.heal(leader):
                replicas = leader.node.configuration.replicas
                if all(self.shells[one].node.applied == leader.node.last_index for one in replicas):
                    return leader
            self.settle()
        raise AssertionError(f"not whole in {ROUNDS_TO_RECOVER} rounds: {self.states()}")
