"""Schedules the work on a node's key indexes: one step at a time, for each partition in turn."""

from collections.abc import Callable, Collection
from functools import partial
from typing import Final, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.leadership.key_indexes import KeyIndexes
from quorumlog.node.broker.lookup.index import KeyIndex
from quorumlog.node.replica.replica import Replica
from quorumlog.node.replica.searches import Missed
from quorumlog.node.storage.kv.interface import Storage

ROUND_SECONDS: Final = 1.0
"""How often an index that nobody waits for takes the new records. Indexing them together is cheaper."""
PRESSURE_MAX: Final = 0.5
"""Indexing waits for the database before producers have to."""
READY_LAG_MAX: Final = 32_768
USABLE_LAG_MAX: Final = 4 * READY_LAG_MAX
"""In offsets, of which a node indexes some 60,000 a second. The gap keeps leadership from going back and forth."""


class Indexer(Service):
    """Holds an index for each replica whose log records a lookup, on followers too.

    `reclaim` takes the id of a Raft group whose index was deleted, and frees its disk space.
    """

    def __init__(
        self, context: BrokerContext, storage: Storage, reclaim: Callable[[int], None], readiness: KeyIndexes
    ) -> None:
        self._readiness = readiness
        self._context = context
        self._storage = storage
        self._reclaim = reclaim
        self._indexes: dict[Replica, KeyIndex | None] = {}  # None while it is down after an exception
        self._queue: dict[KeyIndex, None] = {}
        self._running: KeyIndex | None = None
        self._next_round = 0.0
        self._builds_paused_until = 0.0

    def index_of(self, replica: Replica) -> KeyIndex | None:
        """Return the index, which may be behind; None while it is down after an exception."""
        if replica not in self._indexes:
            index = KeyIndex(self._context, self._storage, replica, self._reclaim)
            self._indexes[replica] = index
            index.part.drop = partial(self._drop, index)
            index.part.restart = partial(self._restart, replica)
        return self._indexes[replica]

    def catch_up(self, index: KeyIndex) -> None:
        """Index the new records without waiting for the next round."""
        if index.offset < (end := index.replica.last_stable_offset):
            index.part.run(index.add_cached)
            if index.offset < end:
                self._queue[index] = None
                self._advance()

    @override
    def on_progress(self, replicas: Collection[Replica]) -> None:
        """Serve the lookups that wait."""
        for replica in replicas if self._indexes else ():
            if (index := self._indexes.get(replica)) is not None and index.watchers:
                if replica.leads:
                    self.catch_up(index)
                else:
                    index.wake(index.watchers)

    @override
    def tick(self, now: float) -> None:
        """Begin a round if one is due, and go on after the database was busy."""
        if now >= self._next_round:
            self._next_round = now + ROUND_SECONDS
            replicas = self._context.multi.replicas
            for replica in self._indexes.keys() - replicas.values():
                del self._indexes[replica]
                self._reclaim(replica.group_id)
            used = [one for one in replicas.values() if one.partition is not None and one.partition.looked_up_ms]
            self._queue |= dict.fromkeys(filter(None, map(self.index_of, used)))
            self._report_readiness()
        if self._queue:
            self._advance()

    def _report_readiness(self) -> None:
        indexes = {replica.group_id: index for replica, index in self._indexes.items() if index is not None}
        lags = {group_id: lag for group_id, index in indexes.items() if (lag := index.lag) is not None}
        outdated = {one for one in lags if indexes[one].lacks_dates}
        readiness = self._readiness
        readiness.usable = frozenset(one for one, lag in lags.items() if lag <= USABLE_LAG_MAX)
        readiness.ready = frozenset(one for one, lag in lags.items() if lag <= READY_LAG_MAX) - outdated
        readiness.unfit_to_lead = frozenset(lags.keys() - readiness.usable | outdated)

    def _advance(self) -> None:
        multi = self._context.multi
        while self._queue and self._running is None and not multi.stalled:
            paused = self._context.clock.now() < self._builds_paused_until
            index = next((one for one in self._queue if not (paused and _is_follower_build(one))), None)
            if index is None or self._storage.pressure().level >= PRESSURE_MAX:
                return
            del self._queue[index]
            replica = index.replica
            if self._indexes.get(replica) is index and multi.replicas.get(replica.group_id) is replica:
                index.part.run(self._begin, index)

    def _begin(self, index: KeyIndex) -> None:
        if (job := index.next_job()) is not None:
            self._running = index
            index.busy = True
            on_done = partial(self._on_done, index, self._context.clock.now())
            self._context.multi.searches.submit(index.replica, job, on_done)

    def _on_done(self, index: KeyIndex, began: float, finish: Callable[[], None] | Missed) -> None:
        if self._running is index:
            self._running = None
            index.busy = False
            if not isinstance(finish, Missed):
                finish()
            if _is_follower_build(index):
                now = self._context.clock.now()
                share = self._context.config.compaction_time_share
                self._builds_paused_until = now + min((now - began) * (1 / share - 1), ROUND_SECONDS)
                self._context.timers.at(self._builds_paused_until, self._advance)
            self._queue[index] = None
            self._advance()

    def _restart(self, replica: Replica) -> None:
        if self._indexes.get(replica) is None:
            self._indexes.pop(replica, None)

    def _drop(self, index: KeyIndex) -> None:
        if self._indexes.get(index.replica) is index:
            self._indexes[index.replica] = None
        if self._running is index:
            self._running = None
        index.wake(index.watchers)


def _is_follower_build(index: KeyIndex) -> bool:
    """No lookup waits for it, so it is throttled like compaction."""
    return not index.replica.leads and 0 <= index.offset < index.build_end
