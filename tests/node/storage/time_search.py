"""Where a search for a time begins, for tests of what the milestones of a log know of time."""

from quorumlog.node.storage.kv.interface import Storage
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.node.storage.log.sparse_index import last_row_where


def search_start(storage: Storage, log: StoredRaftLog, timestamp_ms: int) -> int:
    """The offset from which ListOffsets reads: no record before it may be at or after the time."""
    row = last_row_where(
        storage, log.group_id, log.first_index(), log.last_index(), lambda row: row.max_timestamp_ms < timestamp_ms
    )
    return log.first_offset if row is None else row.next_offset
