"""Replacing a damaged database by a copy of what can be read of it.

A database that opens and is whole, but holds a table that compaction cannot read, takes no more writes. It is copied
beside itself, and nothing is forgotten: the watermark is bound to the finished copy first, and that decides which of
the two counts, so a crash anywhere leaves the old one or the new one. What can be read of one that does not open is
copied in the same way; it counts for nothing, but saves traffic, and of an only replica it is all there is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress

from quorumlog.node.errors import StorageCorrupt, StorageFailed
from quorumlog.node.storage.datadir.database import DATABASE_NAME, Database
from quorumlog.node.storage.datadir.watermark import Watermark
from quorumlog.node.storage.kv.interface import RecoveryMode, Storage
from quorumlog.node.storage.startup.salvage import Saved, copy_database

Quarantine = Callable[[str, str], str]
"""(why, reason) -> a new folder in quarantine."""


def replace_whole(
    database: Database,
    storage: Storage,
    watermark: Watermark,
    quarantine: Quarantine,
    on_group: Callable[[int], None],
) -> tuple[Storage, Saved]:
    """Copy the open and whole `storage` and take the copy; returns it, open. Blocks for as long as copying takes.
    `on_group` hears of each group before it is read.

    Raises StorageCorrupt, with nothing changed, when rows of META cannot be read; StorageFailed. The next copy or the
    next start drops what there is of this one then.
    """
    copy = database.make_copy()
    try:
        entries = database.with_blob_fallback(storage)
        saved = copy_database(storage, copy, as_whole=True, entries=entries, on_group=on_group)
        copy_id, sequence = copy.database_id(), copy.sequence_number()
    finally:
        copy.close()
    watermark.adopt(copy_id, sequence, watermark.mark.repair_id)
    with suppress(StorageFailed):  # the old one may have given up meanwhile; what was written to it is synced
        storage.close()
    finish_copy(database, watermark, quarantine)
    return database.open(RecoveryMode.TOLERATE_TAIL), saved


def finish_copy(database: Database, watermark: Watermark, quarantine: Quarantine) -> None:
    """Take the copy that the watermark belongs to, or drop one that was never finished. Raises StorageFailed."""
    copy_id = database.copy_id()
    if copy_id is None or copy_id != watermark.mark.database_id:
        database.drop_copy()
        return
    if database.exists():
        database.move(quarantine("database", "it was damaged; a copy of all that could be read replaced it"))
    database.take_copy()


def salvage(database: Database, target: Storage, known: Iterable[int], on_group: Callable[[int], None]) -> str:
    """Copy what can be read of the closed `database` into the new `target`; returns in words what that was. `known` are
    the ids of all groups that it may hold; `on_group` hears of each group before it is read.

    Raises StorageFailed where the machine fails, which says nothing against what is in `database`.
    """
    if not database.has_room_for_copy():
        return "nothing was salvaged from it: the disk has no room for a second copy"
    with ExitStack() as stack:
        try:
            source = stack.enter_context(database.salvaging())
        except StorageCorrupt as error:
            return f"nothing was salvaged from it: {error}"
        except StorageFailed as error:
            raise StorageFailed(
                f"{error}. The next start tries again to salvage the damaged database; if other nodes have all its "
                f"data, move the folder {DATABASE_NAME} away to skip the salvage"
            ) from error
        saved = copy_database(source, target, as_whole=False, known=known, on_group=on_group)
        return f"salvaged from it: {saved.in_words()}"
