"""How many starts have ended in copying a broken database: reading it may end the process."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.storage.files import FileSystem
from quorumlog.node.storage.keys import NODE_WIDE

COPYING_NAME = "salvaging"
"""A file that is there while a database is copied: with the group that is being read, 0 for none in particular, and how
many starts in a row have come as far as that and no further.
"""

_COPYING = struct.Struct(">BQ")

ATTEMPTS_MAX = 3
"""Better a node without what is in there than none."""


@contextmanager
def counted(files: FileSystem) -> Iterator[Callable[[int], None]]:
    """Count the copying of a database until it has come to an end; yields what is to be told of each group before it is
    read.

    Raises StorageCorrupt where ATTEMPTS_MAX starts in a row have ended at one group, StorageFailed.
    """
    stored = files.read(COPYING_NAME) or b""
    ended, last = _COPYING.unpack(stored) if len(stored) == _COPYING.size else (0, NODE_WIDE)
    if ended >= ATTEMPTS_MAX:
        files.remove(COPYING_NAME)
        raise StorageCorrupt(f"{ended} starts have ended in trying to, all at group {last}")
    file = files.create(COPYING_NAME)

    def begin(group_id: int) -> None:
        # Without a sync, which would take longer than many a group: what ends the process leaves this.
        file.write_at(0, _COPYING.pack(ended + 1 if group_id == last else 1, group_id))

    begin(NODE_WIDE)
    try:
        yield begin
    except Exception:
        files.remove(COPYING_NAME)  # a full disk, or a release that is too old, says nothing against the database
        raise
    finally:
        file.close()
    files.remove(COPYING_NAME)
