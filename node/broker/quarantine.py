"""A replica out of `quarantine/`, for a group of which nothing better is left. All of this blocks: it is for a thread.

A database that was set aside may be damaged in any way, so the replica is salvaged from it like any other
(storage/salvage.py), into a scratch database beside it. What stands there is sound, and can be taken over row by row.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

from quorumlog.node.errors import StorageCorrupt, StorageError
from quorumlog.node.metadata.topics import GROUPS_TOPIC, HostedGroup
from quorumlog.node.storage.database import Database
from quorumlog.node.storage.group_log import GroupLog
from quorumlog.node.storage.interface import Family, Storage
from quorumlog.node.storage.judging import OWNER_KEY
from quorumlog.node.storage.keys import MetaRow, group_range, meta_key
from quorumlog.node.storage.salvage import copy_database
from quorumlog.proto import internal_pb2

Quarantined = Callable[[], Mapping[str, Database]]
"""The databases that were set aside, by the names of their folders in the data folder."""

Row = tuple[Family, bytes, bytes]

SLICE_SIZE_BYTES: Final = 4 << 20
ROWS_PER_SCAN: Final = 16


class NothingToTake(Exception):
    """No replica can be had; the message says why."""


class _Held(NamedTuple):
    """A replica in a database that was set aside; the greater one is the later, as in an election."""

    last_term: int
    last_index: int
    folder: str


class Salvaged:
    """The latest replica of a group that any folder in quarantine holds, in `storage` until `close`.

    Args:
        owners: incarnations of this node that are known to have had the group. All clusters have the same
            `__groups`, so nothing else tells a replica of that from a stranger's.

    Raises NothingToTake, StorageError.
    """

    def __init__(self, quarantined: Quarantined, group: HostedGroup, owners: Collection[bytes]) -> None:
        self._group_id = group.group_id
        self._left = [(family, group_range(group.group_id)[0]) for family in Family]
        databases = quarantined()
        with ExitStack() as stack:
            sources: dict[_Held, Storage] = {}
            unreadable = ""
            for folder, database in databases.items():
                try:
                    source = stack.enter_context(database.salvaging())
                    if _holds(source, group, owners):
                        log = GroupLog(source, group.group_id)
                        sources[_Held(log.term(log.last_index()) or 0, log.last_index(), folder)] = source
                except StorageCorrupt as error:
                    unreadable += f"; {folder} cannot be read: {error}"
            if not sources:
                raise NothingToTake(f"no database there has a replica of it{unreadable}")
            best = max(sources)
            self.folder, self._database = best.folder, databases[best.folder]
            self._copy(sources[best])

    def _copy(self, source: Storage) -> None:
        def this_one_alone(group_id: int) -> None:
            if group_id != self._group_id:
                raise StorageCorrupt("it is not asked for")

        if not self._database.has_room_for_copy():
            raise NothingToTake(f"the disk has no room for a copy of {self.folder}")
        self.storage = self._database.make_copy()
        try:
            saved = copy_database(source, self.storage, as_whole=False, known=[self._group_id], on_group=this_one_alone)
            if self._group_id in saved.lost:
                raise NothingToTake(f"the replica in {self.folder} cannot be used: {saved.lost[self._group_id]}")
        except BaseException:
            self.close()
            raise

    def next_rows(self) -> list[Row]:
        """The next slice of all that makes up its log; empty after the last. Raises StorageError."""
        # Whose replica it is, and what this node has promised, the database that takes it over knows better.
        own = meta_key(self._group_id, MetaRow.REPLICA), meta_key(self._group_id, MetaRow.HARD_STATE)
        rows: list[Row] = []
        size_bytes = 0
        while self._left and size_bytes < SLICE_SIZE_BYTES:
            family, start = self._left.pop()
            found = self.storage.scan(family, start, group_range(self._group_id)[1], limit=ROWS_PER_SCAN)
            if found:
                self._left.append((family, found[-1][0] + b"\0"))
            rows += [(family, key, value) for key, value in found if family is not Family.META or key not in own]
            size_bytes += sum(len(key) + len(value) for key, value in found)
        return rows

    def close(self) -> None:
        """Delete the scratch database; what is left of it goes when the next one is made."""
        with suppress(StorageError):
            self.storage.close()
            self._database.drop_copy()


def _holds(source: Storage, group: HostedGroup, owners: Collection[bytes]) -> bool:
    row = source.get(Family.META, meta_key(group.group_id, MetaRow.REPLICA))
    descriptor = internal_pb2.ReplicaDescriptor.FromString(row or b"")
    ours = group.topic != GROUPS_TOPIC or source.get(Family.META, OWNER_KEY) in owners
    return ours and descriptor.topic_id == group.topic_id and not descriptor.arriving
