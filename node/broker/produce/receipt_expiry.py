"""Bounds the memory that partitions use to recognize repeated writes (see replica/receipts.py).

A partition keeps *receipts*: the request ids of `Publish`, and the numbers of the messages that queues have moved to
it, such as dead letters. Its leader appends entries that drop ids which are old or too many, and the numbers from
queues that were deleted.
"""

import logging
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from typing import Final, NamedTuple, override

from quorumlog.common.findings import finding
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.queues.replicated.move_receipts import NO_QUEUE, MoveReceipts
from quorumlog.node.replica.receipts import REQUEST_IDS_MAX, Receipts
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ControlRecord, ForgetReceipts
from quorumlog.raft import EntryKind

log = logging.getLogger(__name__)

ID_LIFETIME_SECONDS: Final = 120.0
"""How long a request id is remembered if memory allows."""
MISSING_QUEUE_SECONDS: Final = 120.0
"""How long a queue must be missing from this node's metadata to count as deleted. A new one may not be there yet."""
SAMPLE_SECONDS: Final = 10.0
"""How often each partition's number of ids is noted. Ids have no time of their own, so their ages come from these
samples. They expire by age no more often than this, which also limits the entries that expiry adds to the log.
"""
CHECK_SECONDS: Final = 1.0
"""How often a leader looks for receipts to drop."""
WARN_SECONDS: Final = 600.0
"""The least time between two warnings in the node's log."""
CLIENT_RETRY_SECONDS: Final = 60.0
"""How long a client with the documented retry policy repeats a request. Forgetting ids sooner causes a finding."""
REPORT_SECONDS: Final = 60.0
"""How long the metric and the finding still show a short lifetime, after a partition last had too many ids."""
REQUEST_MEMORY_BYTES: Final = 128
"""What a remembered request id takes."""


def live_queue_ids(catalogue: CatalogueState) -> set[int]:
    """The ids of all existing queues, including AMQP's transient ones. Only those may still move messages."""
    return {queue.queue_id for queue in catalogue.queues.values()} | catalogue.amqp.transient.keys()


class DeletedSources:
    """Finds the deleted queues among those that have moved messages to one target."""

    def __init__(self) -> None:
        self._missing_since: dict[int, float] = {}
        """By queue id: when it was first found missing."""

    def watch(self, moves: MoveReceipts, live: set[int], now: float) -> None:
        """Note which sources are not among the `live` queues."""
        # A queue can be several sources: one for each of its partitions, and each way that its messages have taken.
        source_queue_ids = {queue_id for queue_id, _partition_id, _via in moves.by_source}
        # NO_QUEUE stands for a source that is not a queue, and so is never deleted.
        missing = sorted(source_queue_ids - live - {NO_QUEUE})
        self._missing_since = {queue_id: self._missing_since.get(queue_id, now) for queue_id in missing}

    def take_due(self, now: float) -> list[int]:
        """The ids of the queues that now count as deleted. It stops watching them."""
        deleted = [queue_id for queue_id, since in self._missing_since.items() if now >= since + MISSING_QUEUE_SECONDS]
        for queue_id in deleted:
            del self._missing_since[queue_id]
        return deleted


class _RequestCount(NamedTuple):
    """How many request ids a partition had ever stored at a time, in seconds of the monotonic clock."""

    time: float
    requests_added: int


@dataclass(slots=True)
class _Ages:
    """What this node has seen of one partition's receipts. Followers watch too, since they may lead next."""

    samples: deque[_RequestCount] = field(default_factory=deque)
    """One sample for each SAMPLE_SECONDS of the last ID_LIFETIME_SECONDS, oldest first. They tell the ids' ages."""
    expired_below: int = 0
    """Ids are numbered in the order of their arrival. Those below this number are older than ID_LIFETIME_SECONDS."""
    lifetime_seconds: float = ID_LIFETIME_SECONDS
    """The age of the oldest id that was kept, when the partition last had too many."""
    full_at: float = -inf
    """When this node, as the leader, last found that the partition had too many ids."""
    sources: DeletedSources = field(default_factory=DeletedSources)

    def reset(self) -> None:
        """Count all ids as new."""
        self.samples.clear()
        self.expired_below = 0


class ReceiptExpiry(Service):
    """Expires receipts. Ages are measured on the monotonic clock, so a wrong wall clock cannot shorten them."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._node_ids_max = budgets_of(context.config).request_ids_bytes // REQUEST_MEMORY_BYTES
        """How many request ids all partitions on this node may remember together."""
        self._were_active: set[int] = set()
        """The Raft groups that have been active since the last check. Only those can have new receipts."""
        self._ages: dict[int, _Ages] = {}
        """By Raft group id, for the partitions that have receipts."""
        # When the next check, sample and log warning are due.
        self._check_at = -inf
        self._sample_at = -inf
        self._warn_at = -inf

    @override
    def tick(self, now: float) -> None:
        """Propose what is due, on the partitions that this node leads."""
        self._were_active.update(self._context.multi.active)
        if now < self._check_at:
            return
        self._check_at = now + CHECK_SECONDS
        by_group = self._find_receipts()
        if now >= self._sample_at and by_group:
            self._sample_at = now + SAMPLE_SECONDS
            queue_ids = live_queue_ids(self._context.catalogue)
            for group_id, receipts in by_group.items():
                _update_ages(self._ages[group_id], receipts, queue_ids, now)
        partition_ids_max = fair_share((one.request_count for one in by_group.values()), self._node_ids_max)
        if partition_ids_max < REQUEST_IDS_MAX and now >= self._warn_at:
            self._warn_at = now + WARN_SECONDS
            log.warning(
                "for lack of memory, partitions keep only their last %d request ids: raise memory_bytes",
                partition_ids_max,
            )
        for group_id, receipts in by_group.items():
            self._expire(group_id, receipts, partition_ids_max, now)

    @property
    def id_lifetime_seconds(self) -> float:
        """The shortest time for which a partition that this node leads has lately remembered a request id."""
        since = self._context.clock.now() - REPORT_SECONDS
        lifetimes = (ages.lifetime_seconds for ages in self._ages.values() if ages.full_at > since)
        return min(lifetimes, default=ID_LIFETIME_SECONDS)

    @override
    def findings(self) -> Iterable[pb.Finding]:
        """Warn if request ids are forgotten while clients may still repeat their requests."""
        seconds = self.id_lifetime_seconds
        if seconds < CLIENT_RETRY_SECONDS:
            message = f"the request ids of Publish last only {seconds:.0f} s, so a later repeat is stored twice"
            fix = (
                "send more messages in each request, or raise memory_bytes; "
                f"add partitions if one gets over {REQUEST_IDS_MAX:,} requests a minute"
            )
            yield finding(pb.WARNING, "REQUEST_IDS_SHORT_LIVED", self._context.node_id, message, fix)

    def _find_receipts(self) -> dict[int, Receipts]:
        """By Raft group, the receipts that are not empty."""
        group_ids = self._were_active.union(self._ages)
        self._were_active = set()
        by_group = {}
        for group_id in sorted(group_ids):
            replica = self._context.multi.replicas.get(group_id)
            receipts = replica.partition.receipts if replica and replica.partition else None
            if receipts is not None and (receipts.request_count or receipts.moves.by_source):
                by_group[group_id] = receipts
        self._ages = {group_id: self._ages.get(group_id) or _Ages() for group_id in by_group}
        return by_group

    def _expire(self, group_id: int, receipts: Receipts, partition_ids_max: int, now: float) -> None:
        """If this node leads the partition, propose to forget what is too old, and the oldest ids over the limit."""
        leader = self._context.leaders.serving.get(group_id)
        if leader is None:
            return
        ages = self._ages[group_id]
        added = receipts.requests_added
        if ages.expired_below > added:  # an unsafe recovery has set the partition back since the last sample
            ages.reset()
        # Ids are numbered from 0 as they arrive, so `added` is the next number.
        forget_below = max(ages.expired_below, added - partition_ids_max)
        if receipts.request_count >= partition_ids_max:
            ages.lifetime_seconds = _age_seconds([*ages.samples, _RequestCount(now, added)], added - partition_ids_max)
            ages.full_at = now
        deleted = ages.sources.take_due(now)
        oldest_kept = added - receipts.request_count
        if deleted or oldest_kept < forget_below:
            control = ControlRecord(forget_receipts=ForgetReceipts(requests_below=forget_below, queue_ids=deleted))
            # Nobody waits for the result. With `wall_ms=0`, the entry takes the time of the one before it.
            leader.propose(EntryKind.CONTROL, control.SerializeToString(), lambda _: None, wall_ms=0)


def _update_ages(ages: _Ages, receipts: Receipts, queue_ids: set[int], now: float) -> None:
    """Take a sample, and note which ids have become too old, and which source queues no longer exist."""
    if ages.samples and ages.samples[-1].requests_added > receipts.requests_added:
        ages.reset()  # an unsafe recovery has set the partition back
    ages.samples.append(_RequestCount(now, receipts.requests_added))
    while ages.samples and ages.samples[0].time + ID_LIFETIME_SECONDS <= now:
        ages.expired_below = ages.samples.popleft().requests_added
    ages.sources.watch(receipts.moves, queue_ids, now)


def _age_seconds(samples: list[_RequestCount], number: int) -> float:
    """Interpolate the age of the id `number` at the last sample. ID_LIFETIME_SECONDS if it predates all samples."""
    for before, after in pairwise(samples):
        if before.requests_added <= number < after.requests_added:
            fraction = (number - before.requests_added) / (after.requests_added - before.requests_added)
            added_at = before.time + fraction * (after.time - before.time)
            return min(samples[-1].time - added_at, ID_LIFETIME_SECONDS)
    return ID_LIFETIME_SECONDS


def fair_share(counts: Iterable[int], total_max: int) -> int:
    """The highest cap on each of `counts` that keeps their sum within `total_max`; REQUEST_IDS_MAX if all fit."""
    # Grant the smallest count in full while all the others could have as much. Then the rest share what is left.
    waiting = sorted(counts, reverse=True)
    while waiting:
        if waiting[-1] * len(waiting) > total_max:
            return total_max // len(waiting)
        total_max -= waiting.pop()
    return REQUEST_IDS_MAX
