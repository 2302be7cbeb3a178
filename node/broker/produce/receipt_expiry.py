"""Has partitions forget old request ids, and the moves of deleted queues."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from typing import Final, NamedTuple

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.service import Service
from quorumlog.node.config.budgets import budgets_of
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.queues.replicated.move_receipts import NO_QUEUE, MoveReceipts
from quorumlog.node.replica.receipts import REQUEST_IDS_MAX, Receipts
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.findings import finding
from quorumlog.proto.internal_pb2 import ControlRecord, ForgetReceipts
from quorumlog.raft import EntryKind

log = logging.getLogger(__name__)

WINDOW_SECONDS: Final = 120.0
STEP_SECONDS: Final = 10.0
"""Receipts expire in steps, because each step is an entry in the log."""
CHECK_SECONDS: Final = 1.0
WARN_SECONDS: Final = 600.0
RETRY_SECONDS: Final = 60.0
"""How long the guide's retry policy repeats a request. Ids that last less are reported, for this long."""
REQUEST_MEMORY_BYTES: Final = 128
"""What a remembered request id takes."""


def live_queue_ids(catalogue: CatalogueState) -> set[int]:
    """The queues that may still move letters."""
    return {queue.queue_id for queue in catalogue.queues.values()} | catalogue.amqp.transient.keys()


class DeletedSources:
    """Tells when a target may forget a source. It waits a while: a new queue may only be unknown on this node."""

    def __init__(self) -> None:
        self._missing_since: dict[int, float] = {}

    def watch(self, moves: MoveReceipts, live: set[int], now: float) -> None:
        """Note which sources are not among the `live` queues."""
        missing = sorted({key[0] for key in moves.by_source} - live - {NO_QUEUE})
        self._missing_since = {queue_id: self._missing_since.get(queue_id, now) for queue_id in missing}

    def take_due(self, now: float) -> list[int]:
        """The ids of the queues to forget."""
        due = [queue_id for queue_id, since in self._missing_since.items() if now >= since + WINDOW_SECONDS]
        for queue_id in due:
            del self._missing_since[queue_id]
        return due


class _RequestCount(NamedTuple):
    """A partition's `requests_added` at a time, in seconds of the monotonic clock."""

    time: float
    requests_added: int


@dataclass(slots=True)
class _Ages:
    """What this node has seen of one partition's receipts. Followers watch too, since they may lead next."""

    marks: deque[_RequestCount] = field(default_factory=deque)
    """One for each step of the last WINDOW_SECONDS, oldest first."""
    expired_below: int = 0
    """The ids with a lower number are older than WINDOW_SECONDS."""
    lifetime_seconds: float = WINDOW_SECONDS
    """The age of the oldest id that was kept, when the partition last had too many."""
    full_at: float = -inf
    """When this node, as the leader, last found that the partition had too many ids."""
    sources: DeletedSources = field(default_factory=DeletedSources)


class ReceiptExpiry(Service):
    """Ages are measured on the node's monotonic clock, so no wrong wall clock can shorten the window."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._ids_max = budgets_of(context.config).request_ids_bytes // REQUEST_MEMORY_BYTES
        self._were_active: set[int] = set()
        self._ages: dict[int, _Ages] = {}
        self._check_at = self._step_at = self._warn_at = -inf

    def tick(self, now: float) -> None:
        """Propose what is due, on the partitions that this node leads."""
        self._were_active.update(self._context.multi.active)
        if now < self._check_at:
            return
        self._check_at = now + CHECK_SECONDS
        held = self._find_receipts()
        if now >= self._step_at and held:
            self._step_at = now + STEP_SECONDS
            queue_ids = live_queue_ids(self._context.catalogue)
            for group_id, receipts in held.items():
                _age(self._ages[group_id], receipts, queue_ids, now)
        share = fair_share((one.request_count for one in held.values()), self._ids_max)
        if share < REQUEST_IDS_MAX and now >= self._warn_at:
            self._warn_at = now + WARN_SECONDS
            log.warning("for lack of memory, partitions keep only their last %d request ids: raise memory_bytes", share)
        for group_id, receipts in held.items():
            self._expire(group_id, receipts, share, now)

    @property
    def id_lifetime_seconds(self) -> float:
        """The shortest time for which a partition that this node leads has lately remembered a request id."""
        since = self._context.clock.now() - RETRY_SECONDS
        return min((one.lifetime_seconds for one in self._ages.values() if one.full_at > since), default=WINDOW_SECONDS)

    def findings(self) -> Iterable[pb.Finding]:
        """Warn if request ids are forgotten while clients may still repeat their requests."""
        seconds = self.id_lifetime_seconds
        if seconds < RETRY_SECONDS:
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
        held = {}
        for group_id in sorted(group_ids):
            replica = self._context.multi.replicas.get(group_id)
            receipts = replica.partition.receipts if replica and replica.partition else None
            if receipts is not None and (receipts.request_count or receipts.moves.by_source):
                held[group_id] = receipts
        self._ages = {group_id: self._ages.get(group_id) or _Ages() for group_id in held}
        return held

    def _expire(self, group_id: int, receipts: Receipts, share: int, now: float) -> None:
        if (leader := self._context.leaders.serving.get(group_id)) is None:
            return
        ages = self._ages[group_id]
        added = receipts.requests_added
        below = max(ages.expired_below, added - share)
        if receipts.request_count >= share:
            ages.lifetime_seconds = _age_seconds([*ages.marks, _RequestCount(now, added)], added - share)
            ages.full_at = now
        deleted = ages.sources.take_due(now)
        if deleted or added - receipts.request_count < below <= added:
            control = ControlRecord(forget_receipts=ForgetReceipts(requests_below=below, queue_ids=deleted))
            leader.propose(EntryKind.CONTROL, control.SerializeToString(), lambda _: None, wall_ms=0)


def _age(ages: _Ages, receipts: Receipts, queue_ids: set[int], now: float) -> None:
    if ages.marks and ages.marks[-1].requests_added > receipts.requests_added:  # an unsafe recovery has dropped some
        ages.marks.clear()
        ages.expired_below = 0
    ages.marks.append(_RequestCount(now, receipts.requests_added))
    while ages.marks and ages.marks[0].time + WINDOW_SECONDS <= now:
        ages.expired_below = ages.marks.popleft().requests_added
    ages.sources.watch(receipts.moves, queue_ids, now)


def _age_seconds(marks: list[_RequestCount], number: int) -> float:
    """Estimate the age of the id with this number at the last mark. WINDOW_SECONDS if it came before the first."""
    for before, after in pairwise(marks):
        if before.requests_added <= number < after.requests_added:
            share = (number - before.requests_added) / (after.requests_added - before.requests_added)
            added_at = before.time + share * (after.time - before.time)
            return min(marks[-1].time - added_at, WINDOW_SECONDS)
    return WINDOW_SECONDS


def fair_share(counts: Iterable[int], total_max: int) -> int:
    """The highest limit for each count under which their sum fits, so that only the largest have to shrink."""
    waiting = sorted(counts, reverse=True)
    while waiting:
        if waiting[-1] * len(waiting) > total_max:
            return total_max // len(waiting)
        total_max -= waiting.pop()
    return REQUEST_IDS_MAX
