"""Faults of the network between nodes, and between them and their clients, by the proxy in front of each node."""

import asyncio
import random
from collections.abc import Iterable
from itertools import permutations
from typing import Any, override

from quorumlog.chaos.cluster.workers import BACKLOG_SECONDS
from quorumlog.chaos.faults.fault import Fault, Layout
from quorumlog.testing.proxy import CLIENTS, Way

Pair = tuple[int, int]


class _Ways(Fault):
    """A fault on one-way links, each given as [from, to] with node numbers or CLIENTS. A link to a node that is down
    has no traffic.
    """

    patience_seconds = 20.0
    nodes_min = 2

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._before: dict[Pair, tuple[int, int, int]] = {}

    def ways(self) -> dict[Pair, Way]:
        """The directions it is aimed at."""
        return {(a, b): self.scene.network.way(a, b) for a, b in self.parameters["ways"]}

    def aim(self) -> dict[Pair, Way]:
        """Set the targets, and save each link's counters for `since`."""
        ways = self.ways()
        self.targets = [f"{_called(a)}>{_called(b)}" for a, b in ways]
        self._before = {pair: (way.chunks_held, way.chunks_delayed, way.bytes_passed) for pair, way in ways.items()}
        return ways

    def since(self) -> tuple[int, int, int]:
        """Chunks held, chunks delayed and bytes passed since it began."""
        held = 0
        delayed = 0
        passed = 0
        for pair, before in self._before.items():
            way = self.scene.network.way(*pair)
            held += way.chunks_held - before[0]
            delayed += way.chunks_delayed - before[1]
            passed += way.bytes_passed - before[2]
        return held, delayed, passed


class _Partition(_Ways):
    """Blocks some one-way links. Afterwards the held bytes are delivered, or the connections are reset."""

    cuts_off = True
    _held: tuple[Way, ...] = ()

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the shape, and what becomes of the bytes that were held."""
        ways = cls.shape(rng, list(range(1, layout.nodes + 1)))
        return {"ways": [list(way) for way in sorted(ways)], "afterwards": rng.choice(("resume", "reset"))}

    @classmethod
    def shape(cls, rng: random.Random, nodes: list[int]) -> set[Pair]:
        """Draw the directions that are cut."""
        raise NotImplementedError

    @override
    async def start(self) -> None:
        self.cut()

    @override
    async def stop(self) -> None:
        await super().stop()
        self.heal()

    @property
    @override
    def has_taken_effect(self) -> bool:
        """Whether something was held."""
        return bool(self.effect) or self._chunks_held() > 0

    def _chunks_held(self) -> int:
        for way in self._held:
            way.look()
        # What was held already when this began, by another fault, is held by this one as well.
        return max(self.since()[0], sum(way.chunks_waiting for way in self._held))

    def cut(self) -> None:
        """Hold every direction, if they are not held yet."""
        if not self._held:
            self._held = tuple(self.aim().values())
            for way in self._held:
                way.hold()

    def heal(self) -> None:
        """Release the blocked links."""
        if not self._held:
            return
        resets = self.scene.network.reset(self._before) if self.parameters["afterwards"] == "reset" else 0
        for way in self._held:
            way.release()
        held = self._chunks_held()
        self._held = ()
        if held:
            self.effect["chunks_held"] = self.effect.get("chunks_held", 0) + held
            if resets:
                self.effect["resets"] = self.effect.get("resets", 0) + resets


class Halves(_Partition):
    """Two halves that do not hear each other."""

    kind = "halves"

    @classmethod
    @override
    def shape(cls, rng: random.Random, nodes: list[int]) -> set[Pair]:
        """Draw who is in the smaller half."""
        rng.shuffle(nodes)
        small = rng.randint(1, len(nodes) // 2)
        return both_ways((a, b) for a in nodes[:small] for b in nodes[small:])


class Isolate(_Partition):
    """One node that hears nobody and is heard by nobody."""

    kind = "isolate"

    @classmethod
    @override
    def shape(cls, rng: random.Random, nodes: list[int]) -> set[Pair]:
        """Draw which one."""
        one = rng.choice(nodes)
        return both_ways((one, other) for other in nodes if other != one)


class OneWay(_Partition):
    """One node that hears the others but is not heard, or the other way round."""

    kind = "one_way"

    @classmethod
    @override
    def shape(cls, rng: random.Random, nodes: list[int]) -> set[Pair]:
        """Draw which one, and which way."""
        one = rng.choice(nodes)
        outward = rng.random() < 0.5
        return {(one, other) if outward else (other, one) for other in nodes if other != one}


class Ring(_Partition):
    """Each node reaches only its neighbours in a ring. With three nodes, one pair is cut."""

    kind = "ring"
    nodes_min = 3

    @classmethod
    @override
    def shape(cls, rng: random.Random, nodes: list[int]) -> set[Pair]:
        """Draw the order in the ring."""
        rng.shuffle(nodes)
        count = len(nodes)
        reach = max(1, count // 4)
        near = {
            frozenset((nodes[at], nodes[(at + step) % count])) for at in range(count) for step in range(1, reach + 1)
        }
        if count == 3:
            near.discard(frozenset(nodes[:2]))
        return {pair for pair in permutations(nodes, 2) if frozenset(pair) not in near}


class Bridge(_Partition):
    """Two halves that do not hear each other, and one node that hears both."""

    kind = "bridge"
    nodes_min = 3

    @classmethod
    @override
    def shape(cls, rng: random.Random, nodes: list[int]) -> set[Pair]:
        """Draw who the bridge is."""
        rng.shuffle(nodes)
        middle = (len(nodes) + 1) // 2
        return both_ways((a, b) for a in nodes[1:middle] for b in nodes[middle:])


class Flapping(_Partition):
    """A partition in halves that comes and goes."""

    kind = "flapping"
    cuts_off = False

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the pace as well."""
        pace = {"cut_seconds": round(rng.uniform(0.1, 1.5), 2), "healed_seconds": round(rng.uniform(0.1, 1.5), 2)}
        return super().draw(rng, layout) | pace

    @classmethod
    @override
    def shape(cls, rng: random.Random, nodes: list[int]) -> set[Pair]:
        """Draw the halves."""
        return Halves.shape(rng, nodes)

    @override
    async def start(self) -> None:
        """Begin with a cut."""
        self.cut()
        self.meanwhile(self._flap())

    async def _flap(self) -> None:
        while True:
            await asyncio.sleep(self.parameters["cut_seconds"])
            self.heal()
            await asyncio.sleep(self.parameters["healed_seconds"])
            self.cut()


class LostReplies(Flapping):
    """Requests reach one node or all, but the responses are repeatedly lost with the connection. Clients cannot know
    the outcome, and retry.
    """

    kind = "lost_replies"
    needs_proxy = True
    nodes_min = 1

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the nodes and the pace, which leaves clients the time to connect again."""
        nodes = range(1, layout.nodes + 1)
        return {
            "ways": [[node, CLIENTS] for node in rng.choice((nodes, [rng.choice(nodes)]))],
            "afterwards": "reset",
            "cut_seconds": round(rng.uniform(0.05, 1.0), 2),
            "healed_seconds": round(rng.uniform(1.0, 3.0), 2),
        }


class LostRequests(LostReplies):
    """Replies arrive, but what clients send to one node or all is repeatedly lost with the connection. That includes
    acks, and messages that the client takes for sent.
    """

    kind = "lost_requests"

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the nodes and the pace."""
        drawn = super().draw(rng, layout)
        return drawn | {"ways": [[CLIENTS, node] for node, _ in drawn["ways"]]}

    @override
    async def start(self) -> None:
        """Begin when the user's workers have jobs in hand. An idle one gets none during a cut, and loses no ack."""
        for worker in self.scene.workers:
            worker.pause()
        try:
            if self.scene.workers:
                await asyncio.sleep(BACKLOG_SECONDS)
            await super().start()
        finally:
            for worker in self.scene.workers:
                worker.resume()


class Delay(_Ways):
    """Adds latency and jitter between nodes."""

    kind = "delay"
    needs_proxy = True
    _on: tuple[Way, ...] = ()

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw how much, and where."""
        return {
            "ways": cls.where(rng, layout),
            "delay_seconds": round(rng.uniform(0.01, 0.25), 3),
            "jitter_seconds": round(rng.uniform(0.0, 0.25), 3),
        }

    @classmethod
    def where(cls, rng: random.Random, layout: Layout) -> list[list[int]]:
        """Draw where: everywhere between nodes, or around one of them."""
        return _some_ways(rng, layout)

    @override
    async def start(self) -> None:
        self._on = tuple(self.aim().values())
        for way in self._on:
            way.delay_seconds += self.parameters["delay_seconds"]
            way.jitter_seconds += self.parameters["jitter_seconds"]

    @property
    @override
    def has_taken_effect(self) -> bool:
        """Whether something was delayed."""
        return self.since()[1] > 0

    @override
    async def stop(self) -> None:
        for way in self._on:
            way.delay_seconds -= self.parameters["delay_seconds"]
            way.jitter_seconds -= self.parameters["jitter_seconds"]
            if way.delay_seconds < 1e-9:  # floating-point residue
                way.delay_seconds = 0.0
                way.jitter_seconds = 0.0
        if self._on and self.since()[1]:
            self.effect = {"chunks_delayed": self.since()[1]}
        self._on = ()


class ClientDelay(Delay):
    """Adds latency and jitter between clients and one node."""

    kind = "client_delay"
    nodes_min = 1

    @classmethod
    @override
    def where(cls, rng: random.Random, layout: Layout) -> list[list[int]]:
        """Draw the node."""
        node = rng.randint(1, layout.nodes)
        return [[node, CLIENTS], [CLIENTS, node]]


class Rate(_Ways):
    """Limits links to a few kilobytes per second."""

    kind = "rate"
    needs_proxy = True
    _on: tuple[Way, ...] = ()

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the rate, and where: everywhere, or around one node."""
        return {"ways": _some_ways(rng, layout), "bytes_per_second": rng.choice((4_000, 16_000, 64_000))}

    @override
    async def start(self) -> None:
        self._on = tuple(self.aim().values())
        for way in self._on:
            way.rates.append(float(self.parameters["bytes_per_second"]))

    @property
    @override
    def has_taken_effect(self) -> bool:
        """Whether something passed."""
        return self.since()[2] > 0

    @override
    async def stop(self) -> None:
        for way in self._on:
            way.rates.remove(float(self.parameters["bytes_per_second"]))
        if self._on and self.since()[2]:
            self.effect = {"bytes_passed_slowly": self.since()[2]}
        self._on = ()


class Stall(_Ways):
    """The connections of one node stop in the middle of a frame, then go on or are reset."""

    kind = "stall"
    needs_proxy = True
    _on: tuple[tuple[Way, int], ...] = ()

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw around which node, and what becomes of the bytes that were held."""
        return {"ways": _ways_of_one(rng, layout), "afterwards": rng.choice(("resume", "reset"))}

    @override
    async def start(self) -> None:
        """Let each stall with its next chunk."""
        self._on = tuple((way, way.chunks_split) for way in self.aim().values())
        for way, _ in self._on:
            way.stall_in_frame = True

    @property
    @override
    def has_taken_effect(self) -> bool:
        """Whether a chunk was split."""
        return any(way.chunks_split > before for way, before in self._on)

    @override
    async def stop(self) -> None:
        split = 0
        if self._on and self.parameters["afterwards"] == "reset":
            self.scene.network.reset(self._before)
        for way, before in self._on:
            way.stall_in_frame = False
            if way.chunks_split > before:
                split += 1
                way.release()
        self._on = ()
        if split:
            self.effect = {"chunks_split": split}


class Reset(_Ways):
    """Connections are reset again and again."""

    kind = "reset"
    needs_proxy = True

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw where and how often."""
        return {"ways": _some_ways(rng, layout), "every_seconds": round(rng.uniform(0.2, 2.0), 2)}

    @override
    async def start(self) -> None:
        self.aim()
        self.meanwhile(self._run())

    async def _run(self) -> None:
        while True:
            broken = self.scene.network.reset(self._before)
            if broken:
                self.effect["resets"] = self.effect.get("resets", 0) + broken
            await asyncio.sleep(self.parameters["every_seconds"])


def both_ways(pairs: Iterable[Pair]) -> set[Pair]:
    """The pairs, and each of them the other way round."""
    return {way for a, b in pairs for way in ((a, b), (b, a))}


def _called(end: int) -> str:
    return "clients" if end == CLIENTS else str(end)


def _some_ways(rng: random.Random, layout: Layout) -> list[list[int]]:
    if rng.random() < 0.5:
        return _ways_of_one(rng, layout)
    return [list(pair) for pair in permutations(range(1, layout.nodes + 1), 2)]


def _ways_of_one(rng: random.Random, layout: Layout) -> list[list[int]]:
    nodes = range(1, layout.nodes + 1)
    one = rng.choice(nodes)
    return [list(pair) for pair in permutations(nodes, 2) if one in pair]
