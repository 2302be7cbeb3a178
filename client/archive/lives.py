"""Which chains hold the history of a partition, when its topic was restored, promoted, recovered or created again.

A chain is a sequence of files in which each begins where the one before it ends. Its link, if it has one, is an
operator's stored decision: which older chain it continues, and from which offset in each partition.
"""

from collections.abc import Iterator
from typing import NamedTuple

from quorumlog.archive.links import Link, link_path, read_link
from quorumlog.archive.names import ChainId, list_chains
from quorumlog.archive.store import Store
from quorumlog.errors import ArchiveDamaged


class Stage(NamedTuple):
    """A chain that holds a partition's records from `start` on, up to the start of the next newer stage."""

    chain: ChainId
    start: int


class Lives(NamedTuple):
    """All chains of one topic name, oldest first, with their links.

    A *life* is a topic as a cluster knows it: an id and a creation time. It has a chain of that name. A recovery uses
    offsets again within one life, so each partition that it has changed goes on in a further chain. That chain's link
    is marked as a `recovery`, and `continues` the life itself.
    """

    links: dict[ChainId, Link | None]
    """Has every chain as a key, with None for one without a link. Empty if the topic was never archived."""

    @property
    def chains(self) -> list[ChainId]:
        """All chains, oldest first. Empty if the topic was never archived."""
        return list(self.links)

    def all(self) -> list[ChainId]:
        """The lives, oldest first: all chains but those that recoveries have added."""
        return [chain for chain, link in self.links.items() if link is None or not link.recovery]

    def life_of(self, topic: ChainId) -> ChainId:
        """The life of a cluster's topic. If its creation time is unknown (before 0.7), the newest life with its id."""
        if topic.created_ms:
            return topic
        return next((life for life in reversed(self.all()) if life.topic_id == topic.topic_id), topic)

    def is_undecided(self, life: ChainId) -> bool:
        """Whether an operator has yet to say how a life relates to the others: the archive has only other chains."""
        return bool(self.links) and life not in self.links

    def check_links(self, store: Store) -> None:
        """Raise ArchiveDamaged if a link is missing, since a reader would then leave out an older chain.

        Only the chain with which the topic's archive began has none.
        """
        unlinked = [chain for chain, link in self.links.items() if link is None]
        if len(unlinked) > 1:
            raise ArchiveDamaged(
                f"{store.location}/{link_path(unlinked[-1])} is missing",
                hint=f"put it back from a copy; to do without the older chain, move {unlinked[0].folder} away",
            )

    def stages(self, life: ChainId, partition: int) -> Iterator[Stage]:
        """Yield the stages of a partition's history, newest first. The archiver extends the first one."""
        seen = set()
        while life not in seen:  # in case the links form a circle
            seen.add(life)
            # First the chains that recoveries have added to this life, then its own, then the life that it continues.
            for chain, link in reversed(self.links.items()):
                if link is not None and link.recovery and link.continues == life and partition in link.offsets:
                    yield Stage(chain, link.offsets[partition])
            own_link = self.links.get(life) or Link(continues=None)
            yield Stage(life, own_link.offsets.get(partition, 0))
            if own_link.continues is None or partition not in own_link.offsets:
                return
            life = own_link.continues


def read_lives(store: Store, topic: str) -> Lives:
    """List a topic's chains and read their links. Raises ArchiveDamaged."""
    return Lives({chain: read_link(store, chain) for chain in list_chains(store, topic)})
