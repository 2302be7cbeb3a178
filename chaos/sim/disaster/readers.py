"""Consumers that read across recoveries, and must never skip a record without getting an error.

They are paused most of the time, because a reader is misled only if a truncated log regrows past its position.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from typing import Final, override

from quorumlog.chaos.sim.clients.members import Fetcher
from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.chaos.sim.cluster.logs import Stored, common_log
from quorumlog.chaos.sim.disaster.promises import Promises
from quorumlog.chaos.sim.faults.context import FaultContext
from quorumlog.core.consumer.cursor import Cursor, Start
from quorumlog.core.consumer.fetch_requests import FetchSettings
from quorumlog.errors import QuorumlogError
from quorumlog.node.metadata.topics import Topic
from quorumlog.records import TopicPartition

STARTS: Final[tuple[Start, ...]] = ("earliest", "latest")
READERS_PER_KIND: Final = 4
LAST_WRITES: Final = 12
"""Records written to each topic before the paused readers resume."""

CATCH_UP_SECONDS: Final = 30


@dataclass(slots=True)
class Stint:
    """One partition, from where a reader began until it is told of an error."""

    cursor: Cursor
    began_offset: int = -1
    began_at: float = math.inf
    handed: set[tuple[int, bytes | None]] = field(default_factory=set)

    def misses(self, record: Stored, written_at: float) -> bool:
        """Whether the reader has yet to get this record. After a recovery, a new record may be below the reader's
        start.
        """
        owed = record.offset >= self.began_offset or written_at > self.began_at
        return owed and (record.offset, record.value) not in self.handed


class Reader(Fetcher):
    """Reads the only partition of each topic, and starts that partition over after an error."""

    def __init__(self, field: FaultContext, topics: Sequence[str], start: Start, *, any_replica: bool) -> None:
        settings = FetchSettings(start=start, on_diverged="reset", any_replica=any_replica, max_wait=2.0)
        super().__init__(field.world, settings, coordinated=False)
        self.name = f"a reader from {start} of {'any replica' if any_replica else 'leaders'}"
        self.stints: dict[str, Stint] = {}
        self._field = field
        self._topics = topics
        self._away = True
        self._busy = False

    def leave(self, seconds: float) -> None:
        """Pause for up to `seconds`, then read for a while, and repeat."""
        self._away = True
        self._field.later(self.rng.uniform(0.0, seconds), partial(self._visit, seconds))

    def _visit(self, seconds: float) -> None:
        """Resume for a while. A busy reader prefetches, but consumes nothing."""
        self._away = False
        self._busy = self.rng.random() < 0.3
        self._field.later(self.rng.choice([0.05, 0.05, 0.5, seconds / 4]), partial(self.leave, seconds))
        self.pump()

    def come_back(self) -> None:
        """Read from now on."""
        self._away = False
        self._busy = False
        self.pump()

    @override
    def pump(self) -> None:
        """See Fetcher."""
        for stint in self.stints.values():
            if not stint.cursor.resolved:  # also after retention has passed its start
                stint.began_at = math.inf
            elif stint.began_at == math.inf:
                stint.began_offset = stint.cursor.position
                stint.began_at = self.world.clock.now()
        if self._away:
            return
        for name in self._topics:
            known = self.metadata.cache.topics.get(name)
            if known is None:  # look up all, or a deleted topic would crowd the others out
                self.core.leaderless.update(self._topics)
            elif name not in self.stints:
                self.stints[name] = Stint(self.core.add(TopicPartition(name, 0), known.topic_id, None))
        super().pump()

    @override
    def _handle(self) -> None:
        try:
            while not self._busy and (chunk := self.checks.take()) is not None:
                stint = self.stints[chunk.cursor.tp.topic]
                records = list(chunk.records())
                self.checks.on_delivered(chunk, records)
                stint.handed.update((record.offset, record.value) for record in records)
        except QuorumlogError as error:
            (name,) = (name for name, stint in self.stints.items() if stint.cursor.error is error)
            self.world.tell(f"{self.name} is told of {name}: {error.message}")
            self.world.count("readers_told")
            self.core.remove(self.stints.pop(name).cursor.tp)
            self.metadata.cache.topics.pop(name, None)
            self.world.after(0.0, self.pump)


class Readers:
    """A few readers of each kind."""

    def __init__(self, field: FaultContext, promises: Promises, topics: Sequence[str]) -> None:
        self._world = field.world
        self._promises = promises
        self._topics = topics
        self._readers = [
            Reader(field, topics, start, any_replica=anywhere)
            for start, anywhere, _ in product(STARTS, (False, True), range(READERS_PER_KIND))
        ]

    def begin(self, seconds: float) -> None:
        """Start each reader at a random time within `seconds`."""
        for reader in self._readers:
            reader.leave(seconds)

    def check(self) -> None:
        """Each reader must reach the end of each log, and have received every record since its start."""
        world = self._world
        for _, name in product(range(LAST_WRITES), self._topics):
            self._promises.write(name)
        world.run(1.0)
        for reader in self._readers:
            reader.come_back()
        world.run(3.0)  # so that a reader that happens to be at the end has fetched
        catalogue = next(iter(world.brokers().values())).catalogue
        for topic in filter(None, map(catalogue.topic, self._topics)):
            self._check(topic)

    def _check(self, topic: Topic) -> None:
        world = self._world
        (partition,) = topic.partitions
        group_id = partition.group_id
        replicas = [world.brokers()[node_id].multi.replicas[group_id] for node_id in partition.replicas]
        if any(replica.log.has_damage for replica in replicas):  # a sole replica cannot be repaired
            return
        log, _ = common_log(replicas)
        written_at = {one.value: one.at for one in self._promises.written}
        for reader in self._readers:
            stint = self._at_the_end(reader, topic, replicas[0].high_watermark)
            missed = [one for one in log.values() if stint.misses(one, written_at[one.value])]
            if missed:
                what = f"began {topic.name} at {stint.began_offset}, and passed over {missed}"
                raise Violation(f"{reader.name} {what}", group_id)
            world.count("reads_checked", len(stint.handed))

    def _at_the_end(self, reader: Reader, topic: Topic, end: int) -> Stint:
        def has_come() -> bool:
            stint = reader.stints.get(topic.name)
            return stint is not None and stint.cursor.topic_id == topic.topic_id and stint.cursor.next_offset() == end

        self._world.run_until(has_come, CATCH_UP_SECONDS, f"{reader.name} does not come to the end of {topic.name}")
        return reader.stints[topic.name]
