"""A cluster whose leaders finish little: each is elected by a bare quorum, reaches some of the replicas with what it
writes, and is gone.

Logs that part in several terms and hold different changes of the voters are rare under a network that loses single
messages. Here a step is a whole term, so that they are the rule; and every step asks whether a quorum that is left
alone with such logs still finds a leader.
"""

from collections.abc import Callable, Collection
from typing import ClassVar

from quorumlog.raft import NodeId
from quorumlog.raft.quorum import has_quorum
from tests.raft.memory_shell import Shell
from tests.raft.random_cluster import RandomCluster

TIMEOUTS_OF_PATIENCE = 100
EXCHANGES_MAX = 200
VOTERS = (1, 2, 3, 3, 3, 3, 3, 3, 4, 4, 5)
"""Mostly three or more: only among so many can a leader be elected that has not heard of the last change."""


class InterruptedCluster(RandomCluster):
    """Those who talk lose no message, and the others hear none."""

    sizes: ClassVar[tuple[int, ...]] = (2, 3, 3, 3, 4, 5)

    def run(self, steps: int) -> None:
        for _ in range(steps):
            quorum = self.survivors()
            if self.rng.random() < 0.1:
                self.serve(quorum)
            leader = self.elect(quorum)
            self.reach_some(leader)
            while leader.node.is_leader and self.rng.random() < 0.35:
                self.change(leader)
            self.rng.choices((self.crash, self.hand_over, self.spare), (6, 1, 3))[0](leader)
            mishaps = (self.crash, self.compact, self.delete, self.forget, self.wipe, self.spare)
            for shell in list(self.shells.values()):
                self.rng.choices(mishaps, (4, 4, 4, self.damage, self.damage / 4, 40))[0](shell)

    # What a quorum has to do by itself

    def survivors(self) -> list[int]:
        """Replicas that have to do without the others; mostly none of them is to spare. They notice who is gone."""
        left = self.rng.sample(list(self.shells), len(self.shells))
        for one in left[self.rng.choice((0, 0, 0, 1, 2)) :]:
            others = [other for other in left if other != one]
            if self.are_enough(others):
                left = others
                self.tell_of(one, reset=False)
        return left

    def are_enough(self, nodes: Collection[int]) -> bool:
        """Whether they are a quorum by the last committed configuration, and by each later one that they go by."""
        last = self.checks.configurations[-1]
        whole = {NodeId(one): self.shells[one].node for one in nodes if not self.shells[one].nonce}
        later = [node.configuration for node in whole.values() if node.configuration_index > last.index]
        return all(has_quorum(one, whole) for one in (last.configuration, *later))

    def elect(self, quorum: Collection[int]) -> Shell:
        """The first of them that leads in the latest term they know of."""

        def leader() -> Shell | None:
            shells = [self.shells[one] for one in quorum]
            latest = max(shells, key=lambda shell: (shell.node.term, shell.node.is_leader))
            return latest if latest.node.is_leader else None

        self.wait(quorum, "elect nobody", lambda: leader() is not None)
        elected = leader()
        assert elected is not None
        return elected

    def serve(self, quorum: Collection[int]) -> None:
        """They commit an entry that was not there before, and finish the change that they find."""
        before = self.proposed

        def served() -> bool:
            leader = self.elect(quorum)
            node = leader.node
            if node.commit_index == node.last_index and self.proposed == before:
                self.proposed += 1
                leader.propose(b"served")
            return node.commit_index == node.last_index

        self.wait(quorum, "commit nothing", served)

    def wait(self, quorum: Collection[int], failure: str, done: Callable[[], bool]) -> None:
        for _ in range(TIMEOUTS_OF_PATIENCE * self.limits["election_ticks"]):
            busy = True
            while busy:
                if done():
                    return
                busy = self.exchange(quorum)
            for one in quorum:
                self.tick(self.shells[one])
        raise AssertionError(f"{sorted(quorum)} are a quorum, and {failure}")

    # What a leader begins, and how it ends

    def change(self, leader: Shell) -> None:
        """Everybody gets everything, without which no voter is changed. Of what is written then, only some hear."""
        for _ in self.nodes:
            self.place(leader)
        self.talk(leader, self.nodes, EXCHANGES_MAX)
        self.rng.choices((self.configure, self.propose), (5, 1))[0](leader)
        self.reach_some(leader)

    def configure(self, shell: Shell) -> None:
        known = [one for one in shell.node.configuration.replicas if one in self.shells]
        voters = sorted(self.rng.sample(known, min(len(known), self.rng.choice(VOTERS))))
        learners = [NodeId(one) for one in self.shells if one not in voters and self.rng.random() < 0.9]
        if self.keeps_a_quorum(voters):
            self.ask(shell, voters, learners)

    def hand_over(self, leader: Shell) -> None:
        """It is unfit to lead for a moment."""
        leader.node.withhold(True)
        leader.node.withhold(False)

    def spare(self, _: Shell) -> None:
        """Nothing happens to it."""

    # Who hears what

    def reach_some(self, leader: Shell) -> None:
        share = self.rng.choice((0.2, 0.3, 0.5, 0.8))
        others = [one for one in self.nodes if self.rng.random() < share]
        self.talk(leader, others, self.rng.choice((self.rng.randrange(8), EXCHANGES_MAX)))

    def talk(self, leader: Shell, others: Collection[int], exchanges_max: int) -> None:
        """A heartbeat is due, and they talk until all is said or they are interrupted."""
        for _ in range(self.limits["heartbeat_ticks"]):
            self.tick(leader)
        for _ in range(exchanges_max):
            if not self.exchange({leader.node_id, *others}):
                return

    def tick(self, shell: Shell) -> None:
        super().tick(shell)
        if shell.node.is_leader:
            self.snapshot(shell)

    def exchange(self, talking: Collection[int]) -> bool:
        """All that is due is written and sent, and arrives; most disks keep up. Tells whether there was any."""
        busy = [shell for shell in self.shells.values() if shell.in_flight or shell.node.has_ready()]
        for shell in busy:
            self.work(shell)
            if self.rng.random() < 0.8:
                shell.sync()
        frames, self.network = self.network, []
        for frame in frames:
            if frame.message.sender in talking and frame.message.to in talking:
                self.arrive(frame)
        self.checks.watch()
        return bool(busy or frames)
