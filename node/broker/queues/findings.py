"""Findings about the queues that this node leads."""

from collections.abc import Iterator
from typing import Final

from quorumlog.common.findings import finding
from quorumlog.common.mqtt_shares import is_share_queue
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.configs import effective
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb

OLD_MS: Final = 15 * 60_000
PINNED_BYTES_MIN: Final = 64 << 20


def queue_findings(catalogue: Catalogue, replica: Replica, stats: pb.QueueStats) -> Iterator[pb.Finding]:
    """What is wrong with one partition of a queue."""
    name = stats.source.queue
    age = f"{stats.oldest_age_ms // 60_000} minutes"
    subject = f"queue {stats.own_name or name}[{stats.source.partition}]"
    if stats.problem:
        message, _, fix = stats.problem.partition("; ")
        if catalogue.amqp.is_delay_queue(name):
            message = message.replace("dead letters", "the due messages of a delayed exchange", 1)
        yield finding(
            pb.PROBLEM, "QUEUE_BLOCKED", subject, message, fix or "if this persists, check the node's log and disk"
        )
    if stats.state_lost:
        message = "its acks and attempt counts were lost, so every record still in the log is delivered again"
        yield finding(
            pb.WARNING, "QUEUE_STATE_LOST", subject, message, "expect repeated jobs; this warning ends after an hour"
        )
    if stats.oldest_age_ms < OLD_MS or (queue := catalogue.queues.get(name)) is None:
        return
    if catalogue.amqp.is_delay_queue(name):  # it needs no worker, and deleting it would delete its exchange
        return
    if not queue.policy.follows_retention and _pins_log(catalogue, queue, replica, stats):
        yield finding(
            pb.WARNING,
            "QUEUE_HOLDS_LOG",
            subject,
            f"the unsettled message at offset {stats.floor_offset} keeps {replica.log.size_bytes >> 20} MiB of topic "
            f"{queue.topic} on disk; the oldest has waited {age}",
            f"see it with: quorumlog queue peek {name}; then ack or reject it, or restart the worker that holds it",
        )
    if stats.ready and stats.limited_by == "paused":
        message = f"it is paused; ready messages: {stats.ready}, the oldest has waited {age}"
        fix = f"to resume, change the AMQP policy that paused it, or run: quorumlog queue alter {name} --max-running N"
        if stats.paused_ms:
            message = f"a job has paused it for {stats.paused_ms // 60_000} more minutes; ready messages: {stats.ready}"
            fix = f"to end that pause now: quorumlog queue resume {name}"
        yield finding(pb.WARNING, "QUEUE_PAUSED", subject, message, fix)
    elif lacks_worker(catalogue, stats):
        message = f"no worker is connected; ready messages: {stats.ready}, the oldest has waited {age}"
        fix = f"start a worker, or if the queue is unused: quorumlog queue delete {name}"
        if is_share_queue(queue):
            fix = "connect a member of this shared subscription, or end its offline sessions: quorumlog mqtt end"
        yield finding(pb.WARNING, "QUEUE_NO_WORKER", subject, message, fix)


def lacks_worker(catalogue: Catalogue, stats: pb.QueueStats) -> bool:
    """Whether old messages wait in a queue that needs a worker and has none."""
    name = stats.source.queue
    if name in catalogue.dead_letter_sources or catalogue.amqp.is_delay_queue(name) or stats.limited_by == "paused":
        return False
    return stats.ready > 0 and stats.oldest_age_ms >= OLD_MS and not (stats.workers or stats.leased)


def _pins_log(catalogue: Catalogue, queue: pb.Queue, replica: Replica, stats: pb.QueueStats) -> bool:
    """Whether the queue's first unsettled message prevents a large log from being trimmed."""
    assert replica.partition is not None
    if replica.log.size_bytes < PINNED_BYTES_MIN or stats.floor_offset > replica.log_start_offset:
        return False
    if any(one.owns_topic for one in catalogue.queues_of(queue.topic_id)):
        unsettled = stats.ready + stats.leased + stats.dying + stats.delayed - replica.partition.timers.delayed
        return replica.high_watermark - max(stats.floor_offset, replica.partition.compaction.offset) > 2 * unsettled
    config = effective(catalogue.topics[queue.topic].configs)
    usage = (stats.oldest_age_ms, config.retention_ms), (replica.log.size_bytes, config.retention_bytes)
    return any(limit is not None and used > limit for used, limit in usage)
