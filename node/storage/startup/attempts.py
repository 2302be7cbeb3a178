"""Counts the starts that crashed during a salvage: reading a corrupt database can kill the process."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.storage.datadir.files import FileSystem
from quorumlog.node.storage.kv.keys import NODE_WIDE

COPYING_NAME = "salvaging"
"""A file that is there while a database is copied: with the group that is being read, 0 for none in particular, and how
many starts in a row have come as far as that and no further; then the groups that were given up.
"""

_COPYING = struct.Struct(">BQ")
_GROUP = struct.Struct(">Q")

ATTEMPTS_MAX = 3
"""Better a node without what is in a group than none."""


@contextmanager
def counted(files: FileSystem) -> Iterator[Callable[[int], None]]:
    """Count the copying of a database until it has come to an end; yields what is to be told of each group before it is
    read. That raises StorageCorrupt for a group at which ATTEMPTS_MAX starts in a row have ended.

    Raises StorageCorrupt where as many have ended before the first group, StorageFailed.
    """
    stored = files.read(COPYING_NAME) or b""
    try:
        ended, last = _COPYING.unpack_from(stored)
        given_up = [group_id for (group_id,) in _GROUP.iter_unpack(stored[_COPYING.size :])]
    except struct.error:
        ended, last, given_up = 0, NODE_WIDE, []
    if ended >= ATTEMPTS_MAX:
        given_up.append(last)
    file = files.create(COPYING_NAME)

    def begin(group_id: int) -> None:
        if group_id in given_up:
            raise StorageCorrupt(f"{ATTEMPTS_MAX} starts crashed during the salvage, all at group {group_id}")
        place = _COPYING.pack(ended + 1 if group_id == last else 1, group_id)
        # Without a sync, which would take longer than many a group: what ends the process leaves this.
        file.write_at(0, place + b"".join(map(_GROUP.pack, given_up)))

    try:
        begin(NODE_WIDE)
        yield begin
    except Exception:
        files.remove(COPYING_NAME)  # a full disk, or a release that is too old, says nothing against the database
        raise
    finally:
        file.close()
    files.remove(COPYING_NAME)
