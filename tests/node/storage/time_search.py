"""Where a search for a time begins, for tests of what the sparse index of a log knows of time."""

from quorumlog.node.storage.kv.interface import Family, Storage
from quorumlog.node.storage.kv.keys import IndexRow, index_key
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.node.storage.log.sparse_index import _ROW
from quorumlog.node.storage.log.time_search import skip_earlier


def search_start(storage: Storage, log: StoredRaftLog, timestamp_ms: int) -> int:
    """The offset from which ListOffsets reads: no record before it may be at or after the time."""
    return skip_earlier(storage, log.plan_read(log.first_offset, log.log_end_offset, 0), timestamp_ms).offset


def put_row_without_span(batch, group_id, milestone, _span):
    """Write a row of the sparse index as release 0.6 did."""
    index, *values = milestone
    batch.put(Family.INDEX, index_key(group_id, IndexRow.SPARSE, index), _ROW.pack(*values))
