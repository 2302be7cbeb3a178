"""Faults of processes: killed, paused, restarted."""

import asyncio
import math
import random
import signal
from itertools import cycle
from pathlib import Path
from typing import Any, override

from quorumlog.chaos.cluster.supervisor import Node
from quorumlog.chaos.faults.fault import LOOK_SECONDS, Fault, Layout, wait

TERM_SECONDS = 5.0
"""How long to wait for a leader's successor."""
STOPPED_SECONDS = 2.0


class OneNode(Fault):
    """Aimed at a node: by its number, or as the leader of a partition when the fault begins."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self.node: Node | None = None
        self._term = 0
        self._partition = ("", 0)

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Aim at a leader in two of three cases."""
        if rng.random() < 2 / 3:
            return {"leader_of": [layout.topic, rng.randrange(layout.partitions)]}
        return {"node": rng.randint(1, layout.nodes)}

    async def find(self) -> Node:
        """Pick the target. If there is no leader or the node is down, pick a random running node, waiting for one if
        needed. A fault that may destroy data keeps its scheduled node.
        """
        number = self.parameters.get("node")
        if number is None:
            self._partition = await self.scene.sight.resolve(*self.parameters["leader_of"])
            lead = await self.scene.sight.lead(*self._partition)
            number = lead.node if lead is not None else self.scene.rng.choice(self.scene.numbers)
            self._term = lead.term if lead is not None else 0
        running = await self.scene.running()
        if running and number not in running and self.spares_disks:
            number = self.scene.rng.choice(running)
            self._term = 0
        self.node = self.scene.supervisor.node(number)
        self.targets = [f"node {number}"]
        return self.node

    def watch(self) -> None:
        """If the fault took effect on a leader, watch for the successor in the background."""
        if self._term and self.effect:
            self.meanwhile(self._note_successor())

    async def _note_successor(self) -> None:
        lead = await self.scene.sight.until_led(*self._partition, above=self._term, seconds=TERM_SECONDS)
        if lead is not None:
            self.effect |= {"term_before": self._term, "term_after": lead.term, "new_leader": lead.node}


class Kill(OneNode):
    """SIGKILL; the node stays down as long as the fault lasts."""

    kind = "kill"
    cuts_off = True
    _held = False

    @override
    async def start(self) -> None:
        await self.strike(await self.find())
        self.watch()

    async def strike(self, node: Node) -> None:
        node.hold()
        self._held = True
        pid = node.pid
        if node.signal(signal.SIGKILL):
            ended = await node.until_ended()
            self.effect = {"pid": pid, "exit_code": ended.status}

    @override
    async def stop(self) -> None:
        await super().stop()
        if self.node is not None and self._held:
            self._held = False
            self.node.release()


class KillAll(Fault):
    """SIGKILL for every node at once; they stay down as long as the fault lasts."""

    kind = "kill_all"
    cuts_off = True

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._held: list[Node] = []

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        return {}

    @override
    async def start(self) -> None:
        """Kill all nodes. If all are down already, first wait until one is up."""
        await self.scene.running()
        nodes = self.scene.supervisor.nodes
        self.targets = [f"node {node.number}" for node in nodes]
        for node in nodes:
            node.hold()
            self._held.append(node)
        killed = [node for node in nodes if node.signal(signal.SIGKILL)]
        ends = await asyncio.gather(*(node.until_ended() for node in killed))
        if ends:
            self.effect = {"pids": [end.pid for end in ends], "exit_codes": [end.status for end in ends]}

    @override
    async def stop(self) -> None:
        while self._held:
            self._held.pop().release()


class Pause(OneNode):
    """SIGSTOP, and SIGCONT when it is over."""

    kind = "pause"
    cuts_off = True
    _pid: int | None = None

    @override
    async def start(self) -> None:
        """Send SIGSTOP, and verify that the process has stopped."""
        node = await self.find()
        pid = node.pid
        self._pid = pid
        if pid is None or not node.signal(signal.SIGSTOP):
            return
        await wait(STOPPED_SECONDS, lambda: process_state(pid) == "T")
        if process_state(pid) == "T":
            self.effect |= {"pid": pid, "state": "T"}
        self.watch()

    @override
    async def stop(self) -> None:
        """Continue it, if it is the same process still."""
        await super().stop()
        if self.node is not None and self._pid is not None and self.node.pid == self._pid:
            self.node.signal(signal.SIGCONT)


class RestartStorm(Fault):
    """Nodes are killed again and again, one every `every_seconds`, and started at once."""

    kind = "restart_storm"
    patience_seconds = 20.0

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the pace and whom it hits in turn."""
        return {
            "every_seconds": round(rng.uniform(0.5, 2.5), 2),
            "nodes": [rng.randint(1, layout.nodes) for _ in range(8)],
        }

    @override
    async def start(self) -> None:
        self.targets = [f"node {number}" for number in sorted(set(self.parameters["nodes"]))]
        self.meanwhile(self._run())

    async def _run(self) -> None:
        for number in cycle(self.parameters["nodes"]):
            node = self.scene.supervisor.node(number)
            pid = node.pid
            if node.signal(signal.SIGKILL):
                ended = await node.until_ended()
                self.effect.setdefault("exits", []).append([number, pid, ended.status])
            await asyncio.sleep(self.parameters["every_seconds"])


class Rolling(Fault):
    """Every node is stopped in order, one after the other, and the next one only when the last one serves again."""

    kind = "rolling"
    patience_seconds = 60.0

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the order."""
        order = list(range(1, layout.nodes + 1))
        rng.shuffle(order)
        return {"order": order}

    @override
    async def start(self) -> None:
        self.targets = [f"node {number}" for number in self.parameters["order"]]
        self.meanwhile(self._run())

    async def _run(self) -> None:
        nodes = map(self.scene.supervisor.node, self.parameters["order"])
        self.effect = {"exits": [await self._restart(node) for node in nodes]}

    async def _restart(self, node: Node) -> list[int]:
        """Stop a node, wait until it serves again, and return what shows that it had ended."""
        await wait(math.inf, lambda: node.pid is not None)  # another fault may keep it down
        node.signal(signal.SIGTERM)
        ended = await node.until_ended()
        while True:
            told = await self.scene.sight.status(node.number)
            if told is not None and told.state == "member":
                return [node.number, ended.pid, ended.status]
            await asyncio.sleep(LOOK_SECONDS)


def process_state(pid: int) -> str:
    """The state of a process as /proc has it, such as R, S, T or Z; empty when it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return ""
