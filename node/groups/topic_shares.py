"""Splits each topic evenly among members that subscribe to the same topics, moving as few partitions as possible.

Each member gets a topic's partition count divided by the number of members. The only choice is who gets the remaining
partitions, the *extras*: at most one of each topic per member, and about equally many in total. An extra saves a move
if its member already has that many partitions of the topic. This is a minimum-cost flow, solved by successive shortest
paths (Ahuja, Magnanti, Orlin, "Network Flows", chapter 9).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from heapq import nsmallest
from itertools import pairwise

from quorumlog.node.groups.topics import TopicPartition


def share_topics(
    members: Sequence[str], partitions: Sequence[TopicPartition], owners: Mapping[TopicPartition, str]
) -> dict[str, tuple[TopicPartition, ...]]:
    """Return each member's part of the sorted `partitions`. `owners` has their previous owners, who may be others."""
    places = {member_id: place for place, member_id in enumerate(members)}
    topics: dict[bytes, list[tuple[TopicPartition, int | None]]] = {}
    for partition in partitions:
        owner = places[owners[partition]] if owners.get(partition) in places else None
        topics.setdefault(partition.topic_id, []).append((partition, owner))

    extras = _Extras(len(members))
    nodes = []
    for owned in topics.values():
        base, remainder = divmod(len(owned), len(members))
        had = Counter(owner for _, owner in owned)
        nodes.append(extras.add_topic(remainder, {one for one in had if one is not None and had[one] > base}))
    extras.balance()

    shares: list[list[TopicPartition]] = [[] for _ in members]
    for node, owned in zip(nodes, topics.values(), strict=True):
        base = len(owned) // len(members)
        missing = Counter(dict.fromkeys(range(len(members)), base) if base else {})
        missing.update(sorted(extras.links[node]))
        moving = []
        for partition, owner in owned:
            if owner is not None and missing[owner]:
                missing[owner] -= 1
                shares[owner].append(partition)
            else:
                moving.append(partition)
        for partition, taker in zip(moving, missing.elements(), strict=True):
            shares[taker].append(partition)
    return {member_id: tuple(sorted(share)) for member_id, share in zip(members, shares, strict=True)}


class _Extras:
    """A graph whose first nodes are the members, and whose other nodes are topics. Each link is an extra.

    A step from a member to a topic gives an extra up, and a step from a topic to a member takes it. The cost of a path
    is the number of partitions that it makes move.
    """

    def __init__(self, member_count: int) -> None:
        self._members = range(member_count)
        self.links: list[set[int]] = [set() for _ in self._members]
        self._keepers: dict[int, set[int]] = {}
        """For each topic, the members for which an extra saves a move."""

    def add_topic(self, extras: int, keepers: set[int]) -> int:
        """Give a topic's extras to those for which they cost least, and return its node."""
        topic = len(self.links)
        links = self.links
        self._keepers[topic] = keepers
        candidates = keepers if len(keepers) >= extras else self._members
        links.append(set(nsmallest(extras, candidates, key=lambda one: (one not in keepers, len(links[one]), one))))
        for member in links[topic]:
            links[member].add(topic)
        return topic

    def balance(self) -> None:
        """Pass extras on until the members' totals are within one of each other."""
        fewest, remainder = divmod(sum(len(self.links[member]) for member in self._members), len(self._members))
        for level in (fewest + 1, fewest) if remainder else (fewest,):
            while True:
                givers = [member for member in self._members if len(self.links[member]) > level]
                takers = [member for member in self._members if len(self.links[member]) < level]
                if not givers or not takers:
                    break
                self._pass_on(givers, takers, level)

    def _steps(self, node: int) -> Iterator[tuple[int, int]]:
        """Yield the nodes that can follow `node` on a path, each with the cost of that step."""
        if node in self._members:
            return ((topic, node in self._keepers[topic]) for topic in sorted(self.links[node]))
        holders = self.links[node]
        keepers = self._keepers[node]
        return ((member, -(member in keepers)) for member in self._members if member not in holders)

    def _costs(self, givers: list[int]) -> dict[int, int]:
        """Return the cost of the cheapest path from any of `givers` to each node (Bellman-Ford)."""
        costs = dict.fromkeys(givers, 0)
        queue = deque(givers)
        queued = set(givers)
        while queue:
            node = queue.popleft()
            queued.remove(node)
            so_far = costs[node]
            for following, cost in self._steps(node):
                if following not in costs or so_far + cost < costs[following]:
                    costs[following] = so_far + cost
                    if following not in queued:
                        queue.append(following)
                        queued.add(following)
        return costs

    def _pass_on(self, givers: list[int], takers: list[int], level: int) -> None:
        """Pass extras along as many cheapest paths as one depth-first search finds, which is at least one."""
        costs = self._costs(givers)
        least = min(costs[taker] for taker in takers)
        ends = {taker for taker in takers if costs[taker] == least}
        untried = {node: self._steps(node) for node in costs}
        for giver in givers:
            path = [giver] if costs[giver] == 0 else []
            while path and ends and len(self.links[giver]) > level:
                node = path[-1]
                if node in ends:
                    self._flip(path)
                    if len(self.links[node]) == level:
                        ends.remove(node)
                    path = [giver]
                    continue
                cheapest = (one for one, cost in untried[node] if costs.get(one) == costs[node] + cost)
                following = self._end_after(node, ends, least - costs[node])
                if following is None:
                    following = next((one for one in cheapest if one not in path and self._leads(node, one)), None)
                if following is None:
                    path.pop()
                else:
                    path.append(following)

    def _end_after(self, node: int, ends: set[int], cost: int) -> int | None:
        """Return one of `ends` that is one step of this cost away. Trying those first keeps the paths short."""
        if node in self._members:
            return None
        keepers = self._keepers[node]
        return min((end for end in ends - self.links[node] if -(end in keepers) == cost), default=None)

    def _leads(self, node: int, following: int) -> bool:
        """Whether a step is still possible after the paths that were flipped since it was listed."""
        return (following in self.links[node]) == (node in self._members)

    def _flip(self, path: list[int]) -> None:
        for one, other in pairwise(path):
            self.links[one] ^= {other}
            self.links[other] ^= {one}
