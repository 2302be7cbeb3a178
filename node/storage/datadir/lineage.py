"""Database lineage, for rollback detection: the processes that announced it to peers, and how far each got.

How much a database holds does not tell an older copy from it, for the copy grows as well once it is started. But it
knows nothing of the processes that came after it was made, and the last one that it knows left less behind there than
peers were told, see node/broker/repair/rollback_detection.py.

A process enters itself before it tells anything, and the next one that opens the database notes what it finds before
it changes that. Processes that have met no peer leave no trace, however many they are. A copy that takes the place of a
damaged database goes on with its lineage: each process counted by the sequence numbers of the database that it had.
"""

from __future__ import annotations

from typing import Final

from quorumlog.node.storage.datadir.watermark import encode_promised
from quorumlog.node.storage.kv.interface import Family, Storage, WriteBatch
from quorumlog.node.storage.kv.keys import NODE_WIDE, MetaRow, meta_key
from quorumlog.proto import internal_pb2

ANCESTORS_MAX: Final = 16
"""A peer that has missed more of them knows none, and cannot tell."""

_KEY = meta_key(NODE_WIDE, MetaRow.LINEAGE)


def continue_lineage(storage: Storage, batch: WriteBatch, repair_id: bytes, promised: int) -> internal_pb2.Lineage:
    """Return the lineage that ends with what there is now, and add it to `batch` where that is news.

    Args:
        storage: the database, as it was found.
        batch: the first that is written to it.
        repair_id: the present one, 16 bytes.
        promised: what the votes file holds.
    """
    lineage = internal_pb2.Lineage.FromString(storage.get(Family.META, _KEY) or b"")
    if lineage.repair_id != repair_id:
        lineage = internal_pb2.Lineage(repair_id=repair_id)
    elif not lineage.session_id:
        return lineage
    lineage.ancestors.add(
        session_id=lineage.session_id, sequence=storage.sequence_number(), promised=encode_promised(promised)
    )
    if len(lineage.ancestors) > ANCESTORS_MAX:
        del lineage.ancestors[0]
        lineage.forgotten += 1
    lineage.session_id = 0
    _put(batch, lineage)
    return lineage


def enter_lineage(batch: WriteBatch, lineage: internal_pb2.Lineage, session_id: int) -> None:
    """Add to `batch` that the present process follows the ancestors in `lineage`."""
    entered = internal_pb2.Lineage(session_id=session_id)
    entered.MergeFrom(lineage)
    _put(batch, entered)


def _put(batch: WriteBatch, lineage: internal_pb2.Lineage) -> None:
    batch.put(Family.META, _KEY, lineage.SerializeToString(deterministic=True))
