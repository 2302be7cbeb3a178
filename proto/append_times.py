"""When a record was appended. This decides between a key's records in several partitions, in lookups and tables."""

from typing import Final, NamedTuple

from quorumlog.proto import client_pb2 as pb

BATCH_SPAN_MS: Final = 3_600_000
"""Compaction merges the records of such a period. They get the latest of their append times, which retention and a
queue's TTL count from.
"""


class AppendTimes(NamedTuple):
    """The range in which the records of a batch were appended."""

    earliest_ms: int
    latest_ms: int

    def of_record(self, timestamp_ms: int) -> int:
        """Within the range, a record's timestamp is the best guess."""
        return min(max(timestamp_ms, self.earliest_ms), self.latest_ms)


def append_times_of(batch: pb.RecordBatch, *, compacted: bool) -> AppendTimes:
    """Return the range of a batch as it is stored. It is one instant, unless compaction has written the batch."""
    latest_ms = batch.append_time_ms
    return AppendTimes(latest_ms - latest_ms % BATCH_SPAN_MS if compacted else latest_ms, latest_ms)
