"""Marks of what `delete-records` has removed, for the readers of the files that ask no cluster.

A mark is the empty file `.~deleted/TOPIC/TOPIC_ID-CREATED.PARTITION.OFFSET`. It covers the older chains that its chain
continues too. The records stay in their files.
"""

import re
from contextlib import suppress
from typing import Final

from quorumlog.archive.names import ChainId
from quorumlog.archive.store import Store
from quorumlog.errors import QuorumlogError

_FOLDER: Final = ".~deleted"
_MARK: Final = re.compile(r"([0-9a-f]+-[0-9]+)\.([0-9]{1,10})\.([0-9]{1,19})")


class Deletions:
    """The marks of one topic, as they were when this was created. Creating it blocks, and so does `mark`."""

    def __init__(self, store: Store, topic: str) -> None:
        self._store = store
        self._folder = f"{_FOLDER}/{topic}"
        self._offsets: dict[tuple[str, int], list[int]] = {}
        """By chain name and partition."""
        for match in filter(None, map(_MARK.fullmatch, store.names(self._folder))):
            self._offsets.setdefault((match[1], int(match[2])), []).append(int(match[3]))

    def deleted_below(self, chain: ChainId, partition: int) -> int:
        """The offset before which the records were deleted; 0 if none were."""
        return max(self._offsets.get((chain.name, partition), ()), default=0)

    def mark(self, chain: ChainId, partition: int, offset: int) -> None:
        """Record that the records before an offset were deleted."""
        if offset <= self.deleted_below(chain, partition):
            return
        prefix = f"{self._folder}/{chain.name}.{partition}."
        self._store.put_if_absent(f"{prefix}{offset}", b"")
        if lower := self._offsets.get((chain.name, partition)):
            with suppress(QuorumlogError):  # only the highest counts, and an archiver need not be allowed to delete
                self._store.delete([f"{prefix}{one}" for one in lower])
        self._offsets[chain.name, partition] = [offset]
