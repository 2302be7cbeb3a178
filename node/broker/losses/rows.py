"""Makes and adds up the rows of a preview."""

from collections.abc import Awaitable, Iterable
from copy import copy
from functools import partial

from quorumlog.node.util.tasks import TaskRunner, gather
from quorumlog.proto import client_pb2 as pb

Loss = pb.Loss


def unknown(owner: Loss.Owner.ValueType, name: str, reason: str) -> Loss:
    """Stands for what could not be counted. `reason` must name nothing that its reader may not describe."""
    return Loss(kind=Loss.UNKNOWN, owner=owner, name=name, reason=reason)


def owner_of(queue: pb.Queue) -> Loss:
    """A row without a kind for a queue. That of a group goes by the group's name, which is the one that users know."""
    if queue.group:
        return Loss(owner=Loss.GROUP, name=queue.group, topic=queue.topic)
    return Loss(owner=Loss.QUEUE, name=queue.name)


def of_queue(
    queue: pb.Queue, kind: Loss.Kind.ValueType, count: int, precision: Loss.Precision.ValueType = Loss.EXACT
) -> Loss:
    """What a queue would lose."""
    row = owner_of(queue)
    row.kind = kind
    row.count = count
    row.precision = precision
    return row


async def counted_together(tasks: TaskRunner, counts: Iterable[Awaitable[list[Loss]]]) -> list[Loss]:
    """Run several counts at once, so that their waits for missing leaders do not add up."""

    def failed(error: pb.Error) -> list[Loss]:
        return [unknown(Loss.TOPIC, "", "a part could not be counted")]

    answers: list[list[Loss]] = await gather(partial(tasks.answer, failed, count) for count in counts)
    return [row for answer in answers for row in answer]


def added_up(rows: Iterable[Loss]) -> list[Loss]:
    """One row for each kind and owner, in a fixed order."""
    sums: dict[tuple[int, int, str, str, str, bool, bool, bool], Loss] = {}
    for row in rows:
        key = row.kind, row.owner, row.name, row.topic, row.reason, row.is_named, row.is_dead_lettered, row.is_transient
        if key not in sums:
            sums[key] = copy(row)
            continue
        sums[key].count += row.count
        sums[key].precision = max(sums[key].precision, row.precision)
    return [sums[key] for key in sorted(sums)]
