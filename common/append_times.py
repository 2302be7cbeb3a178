"""When a record was appended. This decides between a key's records in several partitions, in lookups and tables."""

from typing import Final, NamedTuple

from quorumlog.proto import client_pb2 as pb

BATCH_SPAN_MS: Final = 3_600_000
"""Compaction merges the records of such a period. They get the latest of their append times, which retention and a
queue's TTL count from.
"""
CLOCK_SKEW_MS: Final = 10_000
"""How far the time of a send may be from that of its append."""
UNKNOWN_MS: Final = 0
"""The append time of an archived batch whose timestamps are the times of sending. Its file has no other."""


class AppendTimes(NamedTuple):
    """The range in which the records of a batch were appended."""

    earliest_ms: int
    latest_ms: int

    def of_record(self, timestamp_ms: int) -> int:
        """Within the range, a record's timestamp is the best guess."""
        return min(max(timestamp_ms, self.earliest_ms), self.latest_ms)


def has_event_times(batch: pb.RecordBatch) -> bool:
    """Whether the batch's timestamps cannot be the times of sending, as in a backfill.

    Any time of its period can be one: a merged batch keeps its append time when it loses its latest records.
    """
    earliest_ms = _period_start_ms(batch) - CLOCK_SKEW_MS
    return not earliest_ms <= batch.max_timestamp_ms <= batch.append_time_ms + CLOCK_SKEW_MS


def append_times_of(batch: pb.RecordBatch, *, compacted: bool) -> AppendTimes:
    """Return the range of a batch as it is stored. It is one instant, unless it is archived or may have been merged.

    In a topic with several partitions, compaction merges no batches with event times. Those that it has merged before
    count with their latest time.
    """
    latest_ms = batch.append_time_ms
    if latest_ms == UNKNOWN_MS:
        return AppendTimes(0, batch.max_timestamp_ms)
    if compacted and not has_event_times(batch):
        return AppendTimes(_period_start_ms(batch), latest_ms)
    return AppendTimes(latest_ms, latest_ms)


def _period_start_ms(batch: pb.RecordBatch) -> int:
    return batch.append_time_ms - batch.append_time_ms % BATCH_SPAN_MS
