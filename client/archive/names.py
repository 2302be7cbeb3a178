"""The paths in an archive: `TOPIC/TOPIC_ID-CREATED/PARTITION/START.parquet`."""

import re
from collections.abc import Iterable
from typing import NamedTuple

from quorumlog.archive.store import Store

_REGISTER = ".~topics"
_CHAIN_FOLDER = re.compile(r"((?:[0-9a-f]{2})+)-(0|[1-9][0-9]{0,18})")
_FILE = re.compile(r"[0-9]{20}\.parquet")
_EXPIRY_MARK = re.compile(r"\.expired-([0-9]{20})")
"""The dot sorts it before the files, and hides it from query engines."""


class ChainId(NamedTuple):
    """Names a folder of a topic, in which each partition has a *chain*: a sequence of files.

    Each *life* of a topic, from its creation or restore on, has such a folder. A topic that is created again gets
    another `topic_id`. A full restore keeps that, but changes `created_ms`.
    After `cluster recover`, a life may get a further folder. Its `created_ms` is when an operator added it.
    """

    topic: str
    topic_id: bytes
    created_ms: int
    """When the topic was created, in milliseconds since 1970. 0 if unknown: nodes before 0.7 do not tell it."""

    @property
    def name(self) -> str:
        """`TOPIC_ID-CREATED`, by which an operator tells the chains of a topic apart."""
        return f"{self.topic_id.hex()}-{self.created_ms}"

    @property
    def folder(self) -> str:
        """The path of the folder that holds its partitions."""
        return f"{self.topic}/{self.name}"


def table_folder(topic: str) -> str:
    """Return the path by which readers open a topic's Iceberg table. Our own pass over names that begin with `.~`."""
    return f".~iceberg/{topic}"


def parse_chain_id(topic: str, name: str) -> ChainId | None:
    """The reverse of `ChainId.name`; None for any other text."""
    match = _CHAIN_FOLDER.fullmatch(name)
    return None if match is None else ChainId(topic, bytes.fromhex(match[1]), int(match[2]))


def list_topics(store: Store) -> list[str]:
    """Return the names of the folders that may hold a topic. For one that does not, `list_chains` finds nothing."""
    # Names that begin with ".~" are the store's own, as for temporary files. No topic can have one.
    return [name for name in store.folders("") if not name.startswith(".~")]


def list_chains(store: Store, topic: str) -> list[ChainId]:
    """Return the ids of all folders that a topic has in the archive, oldest first."""
    parsed = [parse_chain_id(topic, name) for name in store.folders(topic)]
    return sorted(filter(None, parsed), key=lambda chain: chain.created_ms)


def register_topic(store: Store, topic: str) -> None:
    """Record that a topic is archived here. One without records has no folder that would show it."""
    store.put_if_absent(f"{_REGISTER}/{topic}", b"")


def knows_topic(store: Store, topic: str) -> bool:
    """Whether a topic of this name was ever archived here."""
    return topic in store.names(_REGISTER) or bool(list_chains(store, topic))


def list_partitions(store: Store, chain: ChainId) -> list[int]:
    """Return the partitions that have files, in ascending order."""
    return sorted(int(name) for name in store.folders(chain.folder) if name.isascii() and name.isdecimal())


def file_name(name_offset: int) -> str:
    """Return the name of the file whose predecessor ends at `name_offset`. Names sort as their offsets do."""
    return f"{name_offset:020}.parquet"


def parse_file_name(name: str) -> int | None:
    """The reverse of `file_name`; None for any other text."""
    return int(name[:20]) if _FILE.fullmatch(name) else None


def name_offsets(names: Iterable[str]) -> list[int]:
    """Return the offsets of those names that `file_name` has made."""
    return [int(name[:20]) for name in filter(_FILE.fullmatch, names)]


def expiry_mark_name(offset: int) -> str:
    """Return the name of the empty file which says that all files named below `offset` have expired."""
    return f".expired-{offset:020}"


def expiry_marks(names: Iterable[str]) -> list[int]:
    """Return the offsets of those names that `expiry_mark_name` has made."""
    return [int(match[1]) for match in map(_EXPIRY_MARK.fullmatch, names) if match is not None]
