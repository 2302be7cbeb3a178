"""The counts of all queues, from the status of their leaders."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from quorumlog.proto import client_pb2 as pb


@dataclass(frozen=True, slots=True)
class QueueRow:
    """As in `QueueDescription`, over the partitions whose leaders have answered."""

    queue: str
    ready: int
    leased: int
    delayed: int
    dead: int
    workers: int
    oldest_age: float
    own_name: str = ""
    """An AMQP queue's own name: NAME, or /VHOST/NAME."""


def stats_by_queue(answers: Iterable[pb.StatusResponse]) -> dict[str, list[pb.QueueStats]]:
    """Return one report for each partition. A deposed leader may still report, so the latest leader wins."""
    by_name: dict[str, dict[int, pb.QueueStats]] = defaultdict(dict)
    for one in sorted((one for answer in answers for one in answer.queues), key=lambda one: one.leader_epoch):
        by_name[one.source.queue][one.source.partition] = one
    return {name: list(partitions.values()) for name, partitions in by_name.items()}


def queues_of(answers: Iterable[pb.StatusResponse]) -> list[QueueRow]:
    """Return the queue with the oldest message first. A dead-letter queue has its own row only if it has workers."""
    by_name = stats_by_queue(answers)
    targets, rows = {stats[0].dead_letters for stats in by_name.values()}, []
    for name, stats in by_name.items():
        dead = by_name.get(stats[0].dead_letters, ())
        row = QueueRow(
            name,
            ready=sum(one.ready for one in stats),
            leased=sum(one.leased for one in stats),
            delayed=sum(one.delayed for one in stats),
            dead=sum(one.dying for one in stats) + sum(one.ready + one.leased + one.delayed for one in dead),
            workers=max(one.workers for one in stats),
            oldest_age=max(one.oldest_age_ms for one in stats) / 1000,
            own_name=stats[0].own_name,
        )
        if name not in targets or row.workers or stats[0].dead_letters:
            rows.append(row)
    return sorted(rows, key=lambda row: (-(row.oldest_age // 60), row.queue))
