"""How far the archive is behind the cluster, and whether an archiver could go on. It changes nothing."""

from dataclasses import dataclass, field

from quorumlog.archive.names import ChainId
from quorumlog.archive.store import Store
from quorumlog.errors import QuorumlogError
from quorumlog.tools.archiver.partition import PartitionArchiver
from quorumlog.tools.archiver.progress import ArchiveGroup, check_not_vanished
from quorumlog.tools.archiver.source import Log, Source, logs_of
from quorumlog.tools.archiver.topic import chain_id_of, check_not_compacted, decided_lives
from quorumlog.tools.archiver.trimming import lowest_reader, why_held
from quorumlog.tools.backup.remote import for_each


@dataclass(slots=True)
class PartitionStanding:
    """A partition compared with its chain, the sequence of its files. Numbers that could not be learned are None."""

    chain: ChainId
    local: range | None = None
    """The offsets that the cluster has."""
    lag: int | None = None
    """How many of them no file holds."""
    waiting_since_ms: int | None = None
    """When the oldest of those was appended."""
    held_by: str | None = None
    """Which reader still needs archived records, so that `archive run --local` cannot delete them."""


@dataclass(slots=True)
class TopicStanding:
    """`problems` are the reasons why an archiver would stop."""

    partitions: dict[int, PartitionStanding] = field(default_factory=dict)
    problems: list[QuorumlogError] = field(default_factory=list)


async def standing_of(source: Source, store: Store, group: ArchiveGroup, name: str) -> TopicStanding:
    """Compare a topic with its archive. Raises UnknownTopic, or the failure of the cluster."""
    standing = TopicStanding()
    topic = await source.topic(name)
    try:
        check_not_compacted(topic)
        lives = await decided_lives(store, chain_id_of(topic))
    except QuorumlogError as error:
        standing.problems.append(error)
        return standing
    # A topic gets a new *life* when it is restored or created again. `lives` has all that the archive knows.
    life = lives.life_of(chain_id_of(topic))

    async def compare(log: Log) -> None:
        archiver = PartitionArchiver(source, store, log, lives.stages(life, log.partition))
        partition = PartitionStanding(archiver.chain.id)
        standing.partitions[log.partition] = partition
        try:
            partition.local = await source.offsets(log)
            has_files = await archiver.find_end()  # moves `archiver.position` to the end of the archived records
            if not has_files:
                await check_not_vanished(group, source, archiver)  # raises if it had files, and they are lost
            waiting = (await archiver.check()).batches
            partition.waiting_since_ms = waiting[0].append_time_ms if waiting else None
            partition.lag = max(0, partition.local.stop - archiver.position.offset)
            hold = await lowest_reader(source, log, group.name)
            # A hold matters only if it keeps records that are archived, and that the cluster still has.
            if hold is not None and max(hold.offset, partition.local.start) < archiver.position.offset:
                partition.held_by = why_held(hold, log.topic)
        except QuorumlogError as error:
            standing.problems.append(error)

    await for_each(logs_of(topic), compare)
    return standing
