"""Which chains hold the history of a partition, when its topic was restored, promoted, recovered or created again.

A chain is a sequence of files in which each begins where the one before it ends. A link is an operator's stored
decision. It lists each partition's *stages*: its chains, newest first, with the offset at which each takes over.
"""

from collections.abc import Iterator, Mapping
from itertools import dropwhile
from typing import NamedTuple

from quorumlog.archive.links import Lineage, Link, Stage, Version1Link, link_path, read_link
from quorumlog.archive.names import ChainId, list_chains
from quorumlog.archive.store import Store
from quorumlog.errors import ArchiveDamaged


class Lives(NamedTuple):
    """All folders of one topic name, with their links, in the order in which those were written.

    A *life* is a topic as a cluster knows it: an id and a creation time. It has a folder of that name. Each later
    decision about the same life, as after a recovery, adds a further folder.
    """

    links: dict[ChainId, Link | None]
    """Has every folder as a key, with None for one without a link. Empty if the topic was never archived."""

    @property
    def chains(self) -> list[ChainId]:
        """All folders, oldest first. Empty if the topic was never archived."""
        return list(self.links)

    @property
    def next_sequence(self) -> int:
        """The `sequence` for a new link."""
        return 1 + max((link.sequence for link in self.links.values() if link is not None), default=0)

    def all(self) -> list[ChainId]:
        """The lives, oldest first."""
        return [chain for chain in self.links if self.owner_of(chain) == chain]

    def owner_of(self, chain: ChainId) -> ChainId:
        """The life to which a folder belongs."""
        link = self.links.get(chain)
        return chain if link is None else link.life

    def life_of(self, topic: ChainId) -> ChainId:
        """The life of a cluster's topic. If its creation time is unknown (before 0.7), the newest life with its id."""
        if topic.created_ms:
            return topic
        return next((life for life in reversed(self.all()) if life.topic_id == topic.topic_id), topic)

    def is_undecided(self, life: ChainId) -> bool:
        """Whether an operator has yet to say how a life relates to the others: the archive has only other chains."""
        return bool(self.links) and life not in self.links

    def predecessor_of(self, life: ChainId) -> ChainId | None:
        """The life that this one continues, by its latest link."""
        return next((link.continues for link in self._newest_first() if link.life == life), None)

    def successor_of(self, life: ChainId) -> ChainId | None:
        """The life that continues this one, unless a later link has taken this one up again."""
        for link in self._newest_first():
            if link.life == life:
                break
            if link.continues == life == self.predecessor_of(link.life):
                return link.life
        return None

    def check_links(self, store: Store) -> None:
        """Raise ArchiveDamaged if a link is missing, since a reader would then leave out an older chain.

        Only the chain with which the topic's archive began has none.
        """
        unlinked = [chain for chain, link in self.links.items() if link is None]
        if len(unlinked) > 1:
            raise ArchiveDamaged(
                f"{store.location}/{link_path(unlinked[-1])} is missing",
                hint="put it back from a copy, where 0.7 has named it _link.json; "
                f"to do without the older chain, move {unlinked[0].folder} away",
            )

    def lineage(self, life: ChainId, partition: int) -> Lineage:
        """Where a partition's records are now."""
        for link in self._newest_first():
            if link.life == life and partition in link.partitions:
                return link.partitions[partition]
        return Lineage((Stage(life, start=0),), inherited_below=0)

    def stages(self, life: ChainId, partition: int) -> tuple[Stage, ...]:
        """The stages of a partition's history, newest first. The archiver extends the first one."""
        return self.lineage(life, partition).stages

    def stages_up_to(self, chain: ChainId, partition: int) -> tuple[Stage, ...]:
        """The stages of a partition's history as it was while `chain` was the newest folder of its life."""
        until_then = self.chains[: self.chains.index(chain) + 1]
        stages = Lives({one: self.links[one] for one in until_then}).stages(self.owner_of(chain), partition)
        for link in self._newest_first():  # a later link may have corrected the older stages
            if partition in link.partitions and link.partitions[partition].stages[0].chain == stages[0].chain:
                return link.partitions[partition].stages
        return stages

    def _newest_first(self) -> Iterator[Link]:
        return (link for link in reversed(self.links.values()) if link is not None)


def read_lives(store: Store, topic: str) -> Lives:
    """List a topic's chains and read their links. Raises ArchiveDamaged."""
    stored = {chain: read_link(store, chain) for chain in list_chains(store, topic)}
    old = {chain: link for chain, link in stored.items() if isinstance(link, Version1Link)}
    links = {chain: _upgraded(chain, old) if isinstance(link, Version1Link) else link for chain, link in stored.items()}
    return Lives(dict(sorted(links.items(), key=lambda item: -1 if item[1] is None else item[1].sequence)))


def _upgraded(chain: ChainId, old: Mapping[ChainId, Version1Link]) -> Link:
    """Spell out the stages that a link of version 1 implies."""
    link = old[chain]
    life = link.continues if link.recovery and link.continues is not None else chain
    partitions = {}
    for partition, offset in link.offsets.items():
        stages = dropwhile(lambda stage: stage.chain != chain, _version_1_stages(life, partition, old))
        partitions[partition] = Lineage(tuple(stages), inherited_below=offset)
    return Link(life, old[life].continues if life in old else None, partitions, sequence=0)


def _version_1_stages(life: ChainId, partition: int, old: Mapping[ChainId, Version1Link]) -> Iterator[Stage]:
    seen = set()
    while life not in seen:  # in case the links form a circle
        seen.add(life)
        # First the chains that recoveries have added to this life, then its own, then the life that it continues.
        for chain, link in reversed(list(old.items())):
            if link.recovery and link.continues == life and partition in link.offsets:
                yield Stage(chain, link.offsets[partition])
        own = old.get(life)
        if own is None or own.continues is None or partition not in own.offsets:
            yield Stage(life, start=0)
            return
        yield Stage(life, own.offsets[partition])
        life = own.continues
