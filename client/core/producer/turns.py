"""Lets the partitions of one leader take turns, so that a backlog spread over many of them goes out in fuller batches.

A node's work depends mostly on the number of batches. Random keys over 1,000 partitions would otherwise make a batch
of every few records.
"""

from collections import Counter
from collections.abc import Sequence

from quorumlog.core.producer.partition_sender import PartitionSender

# Each topic has its own places: a light stream is never held back, so it would keep shared ones for itself.
TURN_BATCHES = 32
# An unanswered batch loses its place after this time, so that stuck partitions and long round trips hold up no other.
TURN_SECONDS = 0.25
# A topic with less than this in small batches for one leader is sent at once, so a light load is not delayed.
BACKLOG_BYTES_MIN = 256 << 10
WAIT_SECONDS_MAX = 5.0


def out_of_turn(senders: Sequence[PartitionSender], now: float, size_max: int, age_max: float) -> set[PartitionSender]:
    """Return the senders whose open batch should keep filling for now. The oldest batches go first.

    Args:
        senders: those with unsettled records for one leader.
        now: monotonic seconds.
        size_max: bytes at which a batch does not wait.
        age_max: seconds after which a batch does not wait.
    """
    small: dict[str, list[tuple[float, PartitionSender]]] = {}
    backlog_bytes, taken = Counter[str](), Counter[str]()
    for sender in senders:
        if sender.in_flight:
            # Large batches take no place, or a few busy partitions would starve the rest.
            if now - sender.last_sent_at < TURN_SECONDS:
                taken[sender.topic] += sum([one.batch.size_bytes < size_max for one in sender.in_flight.values()])
        elif (batch := sender.open) is not None and batch.size_bytes < size_max and not (sender.queue or sender.retry):
            small.setdefault(sender.topic, []).append((batch.created, sender))
            backlog_bytes[sender.topic] += batch.size_bytes
    return {
        sender
        for topic, line in small.items()
        if backlog_bytes[topic] >= BACKLOG_BYTES_MIN
        for created, sender in sorted(line, key=lambda one: one[0])[max(TURN_BATCHES - taken[topic], 0) :]
        if now - created < min(age_max, WAIT_SECONDS_MAX)
    }
