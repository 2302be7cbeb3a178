"""Chooses the replica to read each partition from, for `any_replica`. It uses no network or clock."""

import random
from typing import NamedTuple

from quorumlog.core.metadata import MetadataCache
from quorumlog.records import TopicPartition

QUIET_SECONDS = 10.0
"""After this long without records from a replica, the consumer asks the leader for the log end.

A follower that gets heartbeats but stores nothing, as when its fsyncs hang, cannot tell that it is behind.
"""


class _Quiet(NamedTuple):
    """A period in which the fetches of a partition return no records.

    `since` is the time of the first empty response, and is reset whenever the leader is to be asked for the log end.
    `leader` is the cached leader's address at that time.
    """

    since: float
    leader: str | None


class ReplicaSelector:
    """Keeps one replica per partition until a fetch from it fails.

    It prefers nodes that are up, then the reader's own host, and breaks ties at random. A replica that failed is tried
    again only after all the others have failed too.

    Args:
        cache: the replicas of each partition.
        host: the reader's host name, compared with those that nodes report; empty if unknown.
        rng: breaks ties.
    """

    def __init__(self, cache: MetadataCache, host: str, rng: random.Random) -> None:
        self._cache = cache
        self._host = host
        self._rng = rng
        self._chosen: dict[TopicPartition, str] = {}
        self._turned_away: dict[TopicPartition, dict[str, int]] = {}
        self._turns = 0
        self._quiet: dict[TopicPartition, _Quiet] = {}

    def address(self, tp: TopicPartition) -> str | None:
        """Return the address of the replica to fetch from; None if no replica is known."""
        nodes = self._cache.replicas(tp.topic, tp.partition)
        chosen = self._chosen.get(tp)
        if chosen is not None and any(node.address == chosen for node in nodes):
            return chosen
        if not nodes:
            return None
        turned_away = self._turned_away.get(tp, {})
        rank = {
            node.address: (turned_away.get(node.address, 0), not node.up, not self._host or node.host != self._host)
            for node in nodes
        }
        best = min(rank.values())
        self._chosen[tp] = self._rng.choice([address for address, its in rank.items() if its == best])
        return self._chosen[tp]

    def turn_from(self, tp: TopicPartition, address: str) -> bool:
        """Stop using a replica that failed.

        Returns True if the partition still has a replica that has not failed since the last successful read.
        """
        self._turns += 1
        turned_away = self._turned_away.setdefault(tp, {})
        turned_away[address] = self._turns
        if self._chosen.get(tp) == address:
            del self._chosen[tp]
        return any(node.address not in turned_away for node in self._cache.replicas(tp.topic, tp.partition))

    def turn_from_node(self, address: str) -> None:
        """Stop using an unresponsive node for all partitions."""
        for tp in [tp for tp, chosen in self._chosen.items() if chosen == address]:
            self.turn_from(tp, address)

    def served(self, tp: TopicPartition) -> None:
        """Forget a partition's earlier failures after a successful read."""
        self._turned_away.pop(tp, None)

    def answered(self, tp: TopicPartition, now: float, *, with_records: bool) -> None:
        """Track how long the chosen replica's responses have been empty."""
        if with_records:
            self._quiet.pop(tp, None)
        elif tp not in self._quiet:
            self._quiet[tp] = _Quiet(now, self._cache.leader(tp.topic, tp.partition))

    def take_doubt(self, tp: TopicPartition, now: float) -> bool:
        """Return whether the next fetch should ask the leader for the log end, in case the chosen replica is behind.

        True if the replica's responses have been empty for QUIET_SECONDS, or if the leader changed while they were
        empty. Returning True restarts the wait.
        """
        quiet, leader = self._quiet.get(tp), self._cache.leader(tp.topic, tp.partition)
        due = quiet is not None and (now - quiet.since >= QUIET_SECONDS or leader not in (None, quiet.leader))
        if due:
            self._quiet[tp] = _Quiet(now, leader)
        return due

    def forget(self, tp: TopicPartition) -> None:
        """Drop the state of a partition that the consumer no longer reads."""
        self._chosen.pop(tp, None)
        self._quiet.pop(tp, None)
        self._turned_away.pop(tp, None)
