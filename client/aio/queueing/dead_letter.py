"""Retries or deletes one dead letter. A retried one leaves its queue only after the target has stored it."""

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.queueing.erasure import OnNotice, give_notice
from quorumlog.aio.queueing.queue_calls import RemoteQueue, list_queues
from quorumlog.aio.queueing.search import OFFSET_MAX, records_of
from quorumlog.core.arguments import require_whole_number
from quorumlog.core.refusals import needing
from quorumlog.errors import InvalidRequest, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.queue_headers import DEAD_QUEUE
from quorumlog.records import Record


async def take_dead_letter(
    cluster: Cluster,
    name: str,
    partition: int,
    offset: int,
    deadline: Deadline,
    *,
    to: str = "",
    discard: bool = False,
    dry_run: bool = False,
    on_notice: OnNotice | None = None,
) -> bool:
    """Move a dead letter `to` a topic or back to its queue, or discard it. False if queue `name` does not hold it."""
    with needing("read"):
        holder = await RemoteQueue.find(cluster, name, deadline)
    require_whole_number("partition", partition, holder.partitions - 1)
    require_whole_number("offset", offset, OFFSET_MAX)

    async def peek() -> Record | None:
        found = records_of(holder.queue.topic, partition, await holder.peek(partition, offset, 1, deadline))
        return found[0] if found and found[0].offset == offset else None

    if (letter := await peek()) is None:
        return False
    headers, what = dict(letter.headers), f"the message at offset {offset} of {name!r}"
    if DEAD_QUEUE not in headers and "x-death" not in headers:
        hint = f"name the queue that holds the dead letter, such as {holder.queue.policy.dead_letters or 'NAME.dead'}"
        raise InvalidRequest(f"{what} is not a dead letter", hint=hint)
    request = pb.RedriveQueueRequest(queue=name, partition=partition, offset=offset, end_offset=offset + 1, to=to)
    if to or discard:
        request.single, request.discard = True, discard
    else:
        # DEAD_QUEUE can be trusted only in the dead-letter queue of the queue that it names; x-death never can.
        request.queue = (headers.get(DEAD_QUEUE) or b"").decode(errors="replace")
        if not request.queue or (await list_queues(cluster, request.queue, deadline))[0].policy.dead_letters != name:
            origin = request.queue or (headers.get("x-last-death-queue") or b"").decode(errors="replace")
            hint = f"name one with to= or --to; its headers say that it died in {origin[:255]!r}"
            raise InvalidRequest(f"{what} needs a target", hint=hint)
    if dry_run:
        if to:
            await cluster.topic(to, deadline.left())
        if letter.state and letter.state.status == "running":
            raise _in_use(what)
        return True
    while True:  # each call scans a limited number of messages, so reaching `offset` may take several
        response = await holder.redrive(request, deadline)
        if response.HasField("failure"):
            raise from_wire(response.failure)
        if response.gone:
            hint = "send a copy with to=TOPIC, or --to TOPIC"
            raise InvalidRequest(f"the original record of {what} has been deleted", hint=hint)
        if response.next_offset >= response.end_offset:
            break
    if not response.moved and await peek() is not None:
        raise _in_use(what)
    if response.moved and discard:
        await give_notice(holder, {partition: offset}, on_notice)
    return bool(response.moved)


def _in_use(what: str) -> InvalidRequest:
    hint = "stop the workers of that queue, and try again"
    return InvalidRequest(f"{what} is leased, or waits for a retry or its key", hint=hint)
