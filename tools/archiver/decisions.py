"""What an operator decides after archiving has stopped: `archive continue` and `archive accept-gap`.

A chain is the sequence of files that holds a partition's records. A topic that is restored, promoted or created again
is a new *life* of its name, with chains of its own. A *link* is a stored file that says which older life it continues,
and from which offsets. A recovery (`cluster recover`) uses offsets again, so it too needs a new chain and a link.
A partition's *stages* are the chains that hold its records, newest first.

A `ChainId` names a folder, which has one chain for each partition; the commands call the whole folder a chain too.
A life is known by the `ChainId` of its first folder. A recovery adds a further folder to the same life.
A life is *undecided* while the archive has only other lives of its name.
"""

from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

from quorumlog.archive.history import History
from quorumlog.archive.links import Link, write_link
from quorumlog.archive.lives import Lives, read_lives
from quorumlog.archive.names import ChainId
from quorumlog.archive.store import Store
from quorumlog.archive.writing import FileBuilder
from quorumlog.descriptions import TopicDescription
from quorumlog.errors import ArchiveError, Diverged, InvalidRequest, OffsetOutOfRange
from quorumlog.tools.archiver.comparison import shared_end
from quorumlog.tools.archiver.partition import PartitionArchiver
from quorumlog.tools.archiver.source import Log, Source, logs_of
from quorumlog.tools.archiver.topic import chain_id_of, decided_lives
from quorumlog.tools.backup.remote import for_each
from quorumlog.util.clock import wall_ms
from quorumlog.util.threads import in_thread


class Joint(NamedTuple):
    """Where a partition's new chain takes over from the older one, which ends at `archived_end`.

    The older chain's records from `offset` on stay in their files, but are no longer read as part of the topic.
    """

    partition: int
    offset: int
    archived_end: int


class Continuation(NamedTuple):
    """A planned decision: the new `chain`, the `link` to store for it, and where each partition goes on."""

    chain: ChainId
    link: Link
    joints: list[Joint]


class Gap(NamedTuple):
    """Offsets that neither the cluster nor the archive has."""

    archiver: PartitionArchiver
    lost: range


class _Refusal(NamedTuple):
    """A partition whose leader refuses a fetch at the end of its chain, which is `archiver.position`."""

    archiver: PartitionArchiver
    error: OffsetOutOfRange | Diverged

    @property
    def lost(self) -> range:
        """The offsets that the cluster has deleted before they were archived. Empty if a recovery is the cause."""
        if isinstance(self.error, OffsetOutOfRange):
            return range(self.archiver.position.offset, self.error.log_start_offset)
        return range(0)


class Decisions:
    """Plans and stores an operator's decisions about one topic. Methods raise QuorumlogError."""

    def __init__(self, source: Source, store: Store, topic: TopicDescription) -> None:
        self._source = source
        self._store = store
        self._topic = topic

    async def plan_unrelated(self) -> Continuation | None:
        """Plan a chain that takes nothing from older ones. None if the topic has one already."""
        lives, life = await self._lives()
        if lives.is_undecided(life):
            return Continuation(life, Link(continues=None), joints=[])
        link = lives.links.get(life)
        if link is not None and link.continues is not None:
            raise InvalidRequest(
                f"topic {self._topic.name!r} already continues {link.continues.name}",
                hint="a link cannot be changed; archive the topic to another place",
            )
        return None

    async def plan_continuation(self, older_name: str | None, chosen: Mapping[int, int]) -> Continuation | None:
        """Plan where the topic goes on in the archive; None if no decision is needed.

        It continues the life `older_name`, by default the newest. Each partition does so at its `chosen` offset, or
        else at its first record that the archive lacks.
        """
        lives, life = await self._lives()
        if lives.is_undecided(life):
            older = self._find_life(lives, older_name)
            joints = await self._joints(lives, older, logs_of(self._topic), chosen)
            takes_nothing_over = not any(joint.offset for joint in joints)
            older_has_records = any(joint.archived_end for joint in joints)
            if not chosen and takes_nothing_over and older_has_records:
                raise InvalidRequest(
                    f"topic {self._topic.name!r} has no record in common with {older.name}",
                    hint="add --unrelated if it is a new topic, or name another chain with --chain",
                )
            return Continuation(life, Link(continues=older, offsets=_offsets(joints)), joints)
        # The archive knows this life, so only a recovery can need a decision. Gaps are left to `accept`.
        refusals = await self._refusals(lives, life)
        diverged = [refusal.archiver.log for refusal in refusals if not refusal.lost]
        if not diverged:
            return None
        joints = await self._joints(lives, life, diverged, chosen)
        # Chains are ordered by their creation time, and the new one must come last.
        newest_ms = max(chain.created_ms for chain in lives.chains)
        recovery_chain = life._replace(created_ms=max(wall_ms(), newest_ms + 1))
        link = Link(continues=life, offsets=_offsets(joints), recovery=True)
        return Continuation(recovery_chain, link, joints)

    async def store_link(self, planned: Continuation) -> None:
        """Store what was planned. Running archivers notice it within seconds."""
        if not await in_thread(partial(write_link, self._store, planned.chain, planned.link)):
            message = f"somebody has just decided otherwise about topic {self._topic.name!r}"
            raise ArchiveError(message, hint="see quorumlog archive status")

    async def find_gaps(self) -> list[Gap]:
        """The gaps at which partitions have stopped.

        Raises ArchivingStopped if the topic's life is undecided, or another life continues it.
        """
        lives = await decided_lives(self._store, chain_id_of(self._topic))
        refusals = await self._refusals(lives, lives.life_of(chain_id_of(self._topic)))
        return [Gap(refusal.archiver, refusal.lost) for refusal in refusals if refusal.lost]

    async def accept(self, gap: Gap) -> None:
        """Store a file without records, which tells readers of the gap."""
        chain = gap.archiver.chain
        previous = gap.archiver.newest  # the footer of the chain's newest file
        # A late start in a chain's first file does not count as a gap. So a chain without files gets two: one that
        # ends where the gap begins, and one that records the gap.
        starts = [gap.lost.stop] if previous is not None else [gap.lost.start, gap.lost.stop]
        for start in starts:
            file = FileBuilder(chain.id, chain.partition, previous, start).build()
            if not await in_thread(partial(chain.append, file)):
                raise ArchiveError(f"the files of {gap.archiver.log} have just changed", hint="run the command again")
            previous = file.footer

    async def _lives(self) -> tuple[Lives, ChainId]:
        """Return all lives of the topic that the archive knows, and the one that the cluster has now."""
        lives = await in_thread(partial(read_lives, self._store, self._topic.name))
        if not lives.chains:
            raise InvalidRequest(
                f"{self._store.location} has no files of topic {self._topic.name!r}",
                hint="check the place and the topic; a new archive needs only quorumlog archive run",
            )
        return lives, lives.life_of(chain_id_of(self._topic))

    def _find_life(self, lives: Lives, name: str | None) -> ChainId:
        """The life of this name, or the newest without a name."""
        by_name = {life.name: life for life in lives.all()}
        if name is None:
            return lives.all()[-1]
        if name not in by_name:
            raise InvalidRequest(
                f"topic {self._topic.name!r} has no chain {name!r}", hint=f"use {' or '.join(by_name)}"
            )
        return by_name[name]

    async def _refusals(self, lives: Lives, life: ChainId) -> list[_Refusal]:
        """Fetch from each log at the end of its chain, and return the refusals in the order of the partitions."""
        refusals = []

        async def check(log: Log) -> None:
            archiver = PartitionArchiver(self._source, self._store, log, lives.stages(life, log.partition))
            await archiver.find_end()
            while archiver.position.offset > 0:  # at offset 0, nothing is archived that the log could contradict
                try:
                    await self._source.batch_at(log, archiver.position)
                except (OffsetOutOfRange, Diverged) as error:
                    has_grown = await archiver.find_end()
                    if has_grown:
                        continue  # a running archiver has extended the chain meanwhile, so ask at its new end
                    refusals.append(_Refusal(archiver, error))
                return

        await for_each(logs_of(self._topic), check)
        return sorted(refusals, key=lambda refusal: refusal.archiver.log)

    async def _joints(self, lives: Lives, older: ChainId, logs: list[Log], chosen: Mapping[int, int]) -> list[Joint]:
        """Find where each log takes over from the life `older`: at its `chosen` offset, or where the two differ."""
        if unknown := chosen.keys() - {log.partition for log in logs}:
            raise InvalidRequest(
                f"partition {min(unknown)} of topic {self._topic.name!r} does not wait for a decision",
                hint="leave it out of --at",
            )
        joints = []

        async def find(log: Log) -> None:
            history = History(self._store, lives.stages(older, log.partition), log.partition)
            archived_end = await in_thread(history.end_offset)
            in_cluster = await self._source.offsets(log)
            highest = min(archived_end, in_cluster.stop)  # the joint can lie beyond neither the archive nor the log
            offset = chosen.get(log.partition)
            if offset is None:
                comparable = range(min(in_cluster.start, highest), highest)
                offset = await shared_end(self._source, log, history, comparable)
            elif offset > highest:
                raise InvalidRequest(
                    f"{log} cannot go on at offset {offset}: "
                    f"the archive ends at {archived_end}, and the cluster's log at {in_cluster.stop}",
                    hint=f"give an offset of at most {highest}",
                )
            joints.append(Joint(log.partition, offset, archived_end))

        await for_each(logs, find)
        return sorted(joints)


def _offsets(joints: list[Joint]) -> dict[int, int]:
    return {joint.partition: joint.offset for joint in joints}
