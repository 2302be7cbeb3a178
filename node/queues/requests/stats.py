"""The counts of one partition of a queue, and DescribeQueue."""

from collections.abc import Callable
from math import inf
from typing import Final

from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.pauses.current import WHOLE_QUEUE
from quorumlog.node.queues.replicated.message import Status
from quorumlog.node.queues.requests.calls import DispatcherCall
from quorumlog.proto import client_pb2 as pb

DESCRIBE_WAIT_SECONDS: Final = 0.2
"""A queue that cannot commit must still be described."""


def stats_of(dispatcher: Dispatcher) -> pb.QueueStats:
    """Count the messages by state, including changes that are not committed.

    `floor_offset` and `totals` come from the committed state. Records that are not scanned yet count as ready.
    """
    backlogs = dispatcher.backlogs
    table = dispatcher.table
    log = dispatcher.log
    backlogs.skip_unmatched()
    heads = (backlog.head for backlog in backlogs.by_priority.values())
    oldest_ms = min((message.appended_ms for message in filter(None, (*heads, table.oldest()))), default=inf)
    stats = pb.QueueStats(
        source=pb.QueuePartition(queue=dispatcher.queue.name, queue_id=dispatcher.queue.queue_id),
        ready=table.length - table.counts[Status.DELAYED] + log.end - backlogs.scanned,
        leased=table.counts[Status.LEASED],
        delayed=table.counts[Status.DELAYED] + log.delayed,
        dying=table.counts[Status.DYING],
        workers=dispatcher.worker_count,
        oldest_age_ms=int(max(0, dispatcher.clock.wall_ms() - oldest_ms)),
        floor_offset=max(dispatcher.state.floor(), log.start),
        totals=dispatcher.state.totals,
        problem=_problem(dispatcher),
        paused_ms=dispatcher.pauses.left_ms(WHOLE_QUEUE),
        paused_keys=dispatcher.pauses.key_count,
    )
    _add_limits(dispatcher, stats)
    return stats


def _problem(dispatcher: Dispatcher) -> str:
    if problem := dispatcher.log.problem or dispatcher.mover.problem:
        return problem
    if dispatcher.capacity.is_full and dispatcher.backlogs.count:
        return dispatcher.capacity.why_full()
    return "" if dispatcher.turns is None else dispatcher.turns.problem


def _add_limits(dispatcher: Dispatcher, stats: pb.QueueStats) -> None:
    """Set `limited_by` and `demand`."""
    counts = dispatcher.table.counts
    has_ready = bool(dispatcher.backlogs.count or counts[Status.READY])
    free = stats.ready - counts[Status.BLOCKED]
    stats.limited_by = dispatcher.throttle.limited_by(stats.leased, has_ready=has_ready)
    if stats.paused_ms:
        stats.limited_by = "paused"
        free = 0
    elif (turns := dispatcher.turns) is not None:
        free = turns.startable(free)
        if not (free or stats.limited_by) and turns.has_key_at_limit:
            stats.limited_by = "max_running_per_key"
    stats.demand = dispatcher.throttle.demand(leased=stats.leased, free=free)


def describe(dispatcher: Dispatcher, partition: int, reply: Callable[[pb.QueueStats], None]) -> None:
    """Reply with the counts. The totals are committed ones, so lingering acks are committed first."""
    call = DispatcherCall(dispatcher, pb.QueueStats(), reply)
    deadline = dispatcher.clock.now() + DESCRIBE_WAIT_SECONDS

    def answer() -> None:
        if not call.response.HasField("source"):
            call.response = stats_of(dispatcher)
            call.response.source.partition = partition
            call.answer()

    def answer_if_late() -> None:
        if (left := deadline - dispatcher.clock.now()) > 0:
            dispatcher.wake(left)
        else:
            answer()

    if dispatcher.table.lingering and dispatcher.log.writable and not dispatcher.mover.last_chance:
        call.after_commit(answer)
        call.repeat(answer_if_late)
    else:
        answer()
