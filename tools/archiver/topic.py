"""The state of one archived topic, and of its partitions.

A chain is the sequence of files that holds one partition's records. Each `Duty` holds the latest error and the next
due time of one kind of work: copying records to files, trimming them from the cluster, or expiring old files.
A topic that is restored, promoted or created again is a new *life* of its name, with chains of its own.
"""

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from quorumlog.archive.chain import Chain
from quorumlog.archive.lives import Lives, read_lives
from quorumlog.archive.names import ChainId, list_chains, list_partitions
from quorumlog.archive.store import Store
from quorumlog.common.findings.archives import BEHIND, FAILING, FINISHED, REPORT_SECONDS
from quorumlog.descriptions import TopicDescription
from quorumlog.errors import ArchiveDamaged, NotAuthorized, QuorumlogError, UnknownTopic
from quorumlog.tools.archiver import stops
from quorumlog.tools.archiver.backlog import FileLimits
from quorumlog.tools.archiver.duty import Duty
from quorumlog.tools.archiver.pace import Pace
from quorumlog.tools.archiver.partition import PartitionArchiver
from quorumlog.tools.archiver.progress import ChainEnd, Commit
from quorumlog.tools.archiver.source import Log, logs_of
from quorumlog.util.threads import in_thread


@dataclass(slots=True)
class PartitionWork:
    """What a run has to do for one partition."""

    log: Log
    archiver: PartitionArchiver | None = None
    """None until the chain's end is found.

    It is None again when archiving has stopped for an operator, who may move the partition to another chain.
    """
    final_offset: int | None = None
    """The offset to reach before the run exits: the log's end when the run began to finish. None until then."""
    last_write_at: float = 0.0
    """When its latest file was begun, in monotonic seconds. The partition that has waited longest comes first."""
    owes_file: bool = False
    """Whether the latest attempt to write a file has failed. The write is then retried, even if no file is due."""
    pace: Pace = field(default_factory=Pace)
    """Tells whether the files keep up with the arriving records."""
    copying: Duty = field(default_factory=Duty)
    trimming: Duty = field(default_factory=Duty)
    expiring: Duty = field(default_factory=Duty)

    def wants_file(self, limits: FileLimits, now_ms: int) -> bool:
        """Whether to write a file now."""
        if self.archiver is None or not self.archiver.lag or not self.copying.is_due:
            return False
        if self.final_offset is not None:
            return not self.is_finished
        return self.owes_file or self.archiver.backlog.is_due(limits, now_ms)

    def is_caught_up(self, limits: FileLimits, now_ms: int) -> bool:
        """Whether it is known that no file is due. That takes a sample of the waiting records, if there are any."""
        if self.archiver is None:
            return False
        backlog = self.archiver.backlog
        is_sampled = backlog.oldest_appended_ms is not None
        return not self.archiver.lag or (is_sampled and not backlog.is_due(limits, now_ms))

    def request_upkeep(self) -> None:
        """Call it when the chain has grown: more may be trimmed, and its former newest file may expire."""
        self.trimming.request()
        self.expiring.request()

    @property
    def is_finished(self) -> bool:
        """Whether everything up to `final_offset` is stored."""
        if self.archiver is None or self.final_offset is None:
            return False
        return self.archiver.position.offset >= self.final_offset or not self.archiver.lag


@dataclass(slots=True)
class TopicWork:
    """What a run has to do for one topic name."""

    name: str
    description: TopicDescription | None = None
    """None until the topic is accepted, and while `checking` fails."""
    partitions: dict[Log, PartitionWork] = field(default_factory=dict)
    refused_logs: list[Log] = field(default_factory=list)
    """The logs of a topic that exists, but has failed `checking`. They are reported as failing."""
    checking: Duty = field(default_factory=Duty)
    """Makes sure that the topic exists, and may be archived."""
    expiring: Duty = field(default_factory=Duty)
    """Deletes old files of the chains from before a restore, a promotion or a recovery, and of a deleted topic."""

    def accept(self, description: TopicDescription) -> None:
        """Archive the topic as it is described. Known partitions keep their state."""
        self.description = description
        self.partitions = {log: self.partitions.get(log) or PartitionWork(log) for log in logs_of(description)}
        self.refused_logs = []

    def refuse(self, described: TopicDescription | QuorumlogError) -> None:
        """Archive nothing of the topic, until it is accepted again."""
        self.description = None
        self.partitions = {}
        self.refused_logs = logs_of(described) if isinstance(described, TopicDescription) else []

    def commits(self, healthy_state: str) -> Iterator[tuple[Log, Commit]]:
        """Yield each partition's progress for the archive's consumer group, from which nodes learn of trouble.

        `healthy_state` is the state of a partition without any: RUNNING or FINISHED.
        """
        # A running archiver does not report a brief failure, as during an election. A finished one will not retry.
        patience_seconds = 0 if healthy_state == FINISHED else REPORT_SECONDS
        for log in self.refused_logs:
            yield log, Commit(FAILING, end=None)
        for log, work in self.partitions.items():
            if any(duty.has_failed_for(patience_seconds) for duty in (work.copying, work.trimming)):
                state = FAILING
            elif work.pace.is_behind and healthy_state != FINISHED:
                state = BEHIND
            else:
                state = healthy_state
            end = None
            if (archiver := work.archiver) is not None:
                first_offset = archiver.first_offset
                if archiver.deleted_below > (first_offset or 0):
                    first_offset = archiver.deleted_below
                end = ChainEnd(archiver.position, archiver.newest_path, first_offset)
            yield log, Commit(state, end)

    def duties(self) -> Iterator[tuple[str, Duty]]:
        """Yield each duty but `checking`, with what its failure means."""
        yield f"older chains of {self.name} do not expire", self.expiring
        for work in self.partitions.values():
            yield f"{work.log} is not archived", work.copying
            yield f"{work.log} is not trimmed", work.trimming
            yield f"files of {work.log} do not expire", work.expiring

    def archivers(self) -> list[PartitionArchiver]:
        """The archivers of the partitions for which the end of the chain has been found."""
        return [work.archiver for work in self.partitions.values() if work.archiver is not None]

    @property
    def is_deleted(self) -> bool:
        """Whether the cluster has no topic of this name."""
        return isinstance(self.checking.error, UnknownTopic)

    @property
    def pauses_after_refusal(self) -> bool:
        """Whether a permission was missing, and it is too early to try again."""
        return isinstance(self.checking.error, NotAuthorized) and not self.checking.is_due

    @property
    def is_behind(self) -> bool:
        """Whether records of some partition arrive faster than they are stored."""
        return any(work.pace.is_behind for work in self.partitions.values())

    @property
    def has_stopped(self) -> bool:
        """Whether nothing of it can be archived before an operator acts."""
        copying = [work.copying for work in self.partitions.values()]
        duties = copying or [self.checking]  # a topic that is not accepted has no partitions
        return all(duty.needs_operator for duty in duties)


def chain_id_of(topic: TopicDescription) -> ChainId:
    """The name that a topic's own chain has."""
    return ChainId(topic.name, topic.topic_id, topic.created_at_ms)


def check_not_compacted(topic: TopicDescription) -> None:
    """Raise ArchivingStopped for a compacted topic."""
    if "compact" in topic.configs.get("cleanup.policy", ""):
        raise stops.compacted(topic.name)


async def decided_lives(store: Store, own: ChainId) -> Lives:
    """Read the chains of the topic whose own chain is `own`.

    Raises ArchivingStopped if an operator must first say how the topic relates to them, or has named its successor.
    """
    lives = await in_thread(partial(read_lives, store, own.topic))
    life = lives.life_of(own)
    if lives.is_undecided(life):
        raise stops.undecided(store.location, life, lives.all()[-1])
    if (successor := lives.successor_of(life)) is not None:
        raise stops.superseded(store.location, successor)
    return lives


async def close_if_replaced(store: Store, work: PartitionWork) -> bool:
    """Leave a chain that `continue --redo` has replaced, so that the next round opens the new one. Return whether.

    Raises ArchivingStopped if another life has taken over.
    """
    lives = await decided_lives(store, work.log.life)
    current = lives.stages(lives.life_of(work.log.life), work.log.partition)[0].chain
    if work.archiver is not None and work.archiver.chain.id != current:
        work.archiver = None
    return work.archiver is None


def expire_other_chains(
    store: Store,
    topic: str,
    current: Container[tuple[ChainId, int]],
    appended_before_ms: int,
    needed_from: Mapping[int, int | None],
    delete: Callable[[int, Sequence[str]], None],
) -> None:
    """Expire the files of all chains of a topic, except those of the `current` chains and partitions.

    `needed_from` has the offset for `Chain.expire`, by partition, and `delete` takes a partition and its paths.
    Damage is raised once the other chains have expired.
    """
    damage = []
    for chain_id in list_chains(store, topic):
        for partition in list_partitions(store, chain_id):
            if (chain_id, partition) not in current:
                chain = Chain(store, chain_id, partition)
                try:
                    chain.expire(appended_before_ms, needed_from.get(partition), partial(delete, partition))
                except ArchiveDamaged as error:
                    damage.append(error)
    if damage:
        raise damage[0]
