"""Counts the messages that one partition of a queue would lose. It reads only the dispatcher's memory."""

from collections import Counter
from math import ceil, inf

from quorumlog.node.broker.losses.rows import Loss, of_queue
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.replicated.message import Status
from quorumlog.node.queues.requests.stats import stats_of
from quorumlog.proto import client_pb2 as pb


def unsettled(dispatcher: Dispatcher) -> list[Loss]:
    """All its messages. Dead letters on their way are left out, because a deletion moves them first."""
    return _waiting_and(dispatcher, dispatcher.table.counts[Status.LEASED])


def purged(dispatcher: Dispatcher) -> list[Loss]:
    """The messages that wait, and the dead letters that cannot move."""
    letters = (one for one in dispatcher.table.open.values() if one.status is Status.DYING)
    return _waiting_and(dispatcher, sum(map(dispatcher.mover.is_stuck, letters)))


def _waiting_and(dispatcher: Dispatcher, others: int) -> list[Loss]:
    precision = Loss.AT_MOST if _has_uncounted_gaps(dispatcher) else Loss.EXACT
    return [
        of_queue(dispatcher.queue, Loss.JOBS, stats_of(dispatcher).ready + others, precision),
        of_queue(dispatcher.queue, Loss.RETRYING, dispatcher.table.counts[Status.DELAYED]),
    ]


def below(dispatcher: Dispatcher, offset: int) -> list[Loss]:
    """Its messages before an offset."""
    if offset >= dispatcher.log.end:
        return unsettled(dispatcher)
    opened = Counter(one.status for one in dispatcher.table.open.values() if one.offset < offset)
    retrying = opened.pop(Status.DELAYED, 0)
    unopened = _unopened_below(dispatcher, offset)
    precision = Loss.EXACT if _has_every_record(dispatcher) or not unopened else Loss.AT_MOST
    return [
        of_queue(dispatcher.queue, Loss.JOBS, opened.total() + unopened, precision),
        of_queue(dispatcher.queue, Loss.RETRYING, retrying),
    ]


def lowers_limits(before: pb.QueuePolicy, after: pb.QueuePolicy) -> bool:
    """Whether a change of settings can remove messages at once."""
    return any(lowers(before, after) for lowers in (lowers_ttl, lowers_size, narrows_tags, _ends_dead_letters))


def lowers_ttl(before: pb.QueuePolicy, after: pb.QueuePolicy) -> bool:
    return (after.ttl_ms if after.HasField("ttl_ms") else inf) < (before.ttl_ms if before.HasField("ttl_ms") else inf)


def over_limits(dispatcher: Dispatcher, after: pb.QueuePolicy, expired_end: int) -> Loss:
    """The waiting messages that new settings remove. Those before the offset `expired_end` outlive the new ttl."""
    before = dispatcher.queue.policy
    table = dispatcher.table
    waiting = stats_of(dispatcher).ready + table.counts[Status.DELAYED]
    if narrows_tags(before, after):
        return of_queue(dispatcher.queue, Loss.JOBS, waiting, Loss.AT_MOST)
    opened = sum(one.offset < expired_end and one.status < Status.LEASED for one in table.open.values())
    is_exact = _has_every_record(dispatcher) or expired_end >= dispatcher.log.end
    # Each limit takes the oldest messages, so the strictest one decides.
    counts = [(opened + _unopened_below(dispatcher, expired_end), Loss.EXACT if is_exact else Loss.AT_MOST)]
    if lowers_size(before, after):
        if after.HasField("max_length"):
            counts.append((waiting - after.max_length, Loss.EXACT))
        if after.HasField("max_bytes") and waiting and not table.length:
            counts.append((waiting, Loss.AT_MOST))  # none is scanned yet, so their sizes are not known
        elif after.HasField("max_bytes") and table.size_bytes:
            counts.append((ceil(waiting - after.max_bytes * table.length / table.size_bytes), Loss.ABOUT))
    count, precision = max(counts, key=lambda one: one[0])
    letters = table.counts[Status.DYING] if _ends_dead_letters(before, after) else 0
    return of_queue(dispatcher.queue, Loss.JOBS, count + letters, precision)


def _ends_dead_letters(before: pb.QueuePolicy, after: pb.QueuePolicy) -> bool:
    """That drops the letters which are still on their way."""
    return bool(before.dead_letters) and not after.dead_letters


def lowers_size(before: pb.QueuePolicy, after: pb.QueuePolicy) -> bool:
    return any(new < old for old, new in zip(_dropping_sizes(before), _dropping_sizes(after), strict=True))


def _dropping_sizes(policy: pb.QueuePolicy) -> tuple[float, float]:
    """The length and bytes above which it removes messages. Without `drop_head`, it only refuses new ones."""
    length = policy.max_length if policy.drop_head and policy.HasField("max_length") else inf
    size_bytes = policy.max_bytes if policy.drop_head and policy.HasField("max_bytes") else inf
    return length, size_bytes


def narrows_tags(before: pb.QueuePolicy, after: pb.QueuePolicy) -> bool:
    return bool(after.tags) and not (before.tags and set(before.tags) <= set(after.tags))


def _unopened_below(dispatcher: Dispatcher, offset: int) -> int:
    """At most how many waiting messages before an offset have no row in the table."""
    table = dispatcher.table
    backlogs = dispatcher.backlogs
    rows = sum(one.status < Status.LEASED for one in table.open.values())
    unopened = table.length - rows + dispatcher.log.end - backlogs.scanned
    # Messages that wait for their key are packed into the row of an earlier one.
    first = min((backlogs.floor(), *(one.offset for one in table.open.values() if one.packed)))
    return max(0, min(unopened, offset - max(first, dispatcher.log.start)))


def _has_every_record(dispatcher: Dispatcher) -> bool:
    """Whether each offset from the front of its backlog on is a waiting message."""
    backlogs = dispatcher.backlogs
    is_dense = backlogs.count == backlogs.scanned - backlogs.floor()
    return is_dense and not dispatcher.queue.policy.ordered_by_key and not _has_uncounted_gaps(dispatcher)


def _has_uncounted_gaps(dispatcher: Dispatcher) -> bool:
    """Records that are not scanned yet count as ready, although they may be for others, or compacted away."""
    may_skip = bool(dispatcher.queue.policy.tags) or dispatcher.log.compacts
    return may_skip and dispatcher.backlogs.scanned < dispatcher.log.end
