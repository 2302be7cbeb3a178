"""Reports the disk space that deleted records still take.

The database frees that space only later, by copying the remaining records out of their files. That is *reclaiming*.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from quorumlog.common.findings import finding
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.kv.interface import Storage
from quorumlog.proto import client_pb2

_REPORTED_BYTES_MIN: Final = 4 << 20
"""Less than this is not worth a finding."""


def reclaimable_bytes(storage: Storage, replicas: Iterable[Replica]) -> int:
    """About how many bytes of this node's database belong to none of its `replicas` any more."""
    logs = [replica.log for replica in replicas]
    # The storage derives the figure from what is still in use: the size and number of the entries in the logs.
    live_bytes = sum(log.size_bytes for log in logs)
    live_entries = sum(log.last_index() - log.first_index() + 1 for log in logs)  # both indexes are inclusive
    return storage.reclaimable_bytes(live_bytes, live_entries)


def reclaimable_findings(
    node_id: int, storage: Storage, replicas: Iterable[Replica], *, is_disk_full: bool
) -> Iterator[client_pb2.Finding]:
    """Report the space that deleted records still take, while it is being freed or the disk is full.

    At other times it is not worth a finding: with retention, there is always some.
    """
    is_reclaiming = storage.is_reclaiming()
    if not is_reclaiming and not is_disk_full:
        return
    size_bytes = reclaimable_bytes(storage, replicas)
    if size_bytes < _REPORTED_BYTES_MIN:
        return
    message = f"{size_bytes >> 20:,} MiB of deleted records are reclaimable"
    if is_reclaiming:
        message += ", and are being freed"
        fix = "wait; quorumlog cluster status shows how much is left"
    else:
        message += ", but are spread too thinly, or the disk has no room to copy the records between them"
        fix = "delete more records, or free some space on the disk by other means"
    yield finding(client_pb2.INFO, "DISK_RECLAIMABLE", node_id, message, fix)
