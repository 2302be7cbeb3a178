"""Creates, alters, resumes and deletes queues. A name is looked up as in `find_queue`."""

from dataclasses import dataclass
from typing import Any

from quorumlog.aio.activity.types import QueueActivity
from quorumlog.aio.client import Client
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.managing import losses
from quorumlog.aio.queueing.names import find_queue, is_work_queue, stored_as
from quorumlog.aio.queueing.queue_calls import RemoteQueue, list_queues
from quorumlog.core.arguments import require_queue_name
from quorumlog.core.queues.settings import QueueChanges, QueueInfo
from quorumlog.core.refusals import needing
from quorumlog.errors import UnknownQueue
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.notation.text import counted
from quorumlog.tools.operations.action import Guard, Result, check_losses


@dataclass(frozen=True, slots=True)
class AlteredQueue:
    """The outcome of `alter_queue`."""

    stored_as: str
    info: QueueInfo | None
    """None in a dry run."""


async def create_queue(
    client: Client, guard: Guard, /, name: str, settings: QueueChanges, **options: Any
) -> Result[QueueInfo]:
    """Create a work queue. `options` are the other arguments of `queues.create`. It has no dry run."""
    assert not guard.dry_run
    options |= await _with_stored_target(client, guard, None, settings)
    return Result(await client.queues.create(name, timeout=guard.timeout, **options))


async def read_for_altering(client: Client, guard: Guard, name: str, vhost: str | None) -> Result[pb.Queue]:
    """Return a work queue as it is stored, for the `expected` of `alter_queue`."""
    stored = stored_as(await find_queue(client.activity, name, vhost, guard.timeout), name)
    with needing("alter-configs"):
        (queue,) = await list_queues(client._cluster, stored, Deadline(guard.timeout))
    return Result(queue)


async def alter_queue(
    client: Client,
    guard: Guard,
    name: str,
    vhost: str | None,
    changes: QueueChanges,
    *,
    expected: pb.QueuePolicy | None = None,
) -> Result[AlteredQueue]:
    """Change settings of a work queue. With `expected`, the node refuses unless the queue still has that policy."""
    queue = await find_queue(client.activity, name, vhost, guard.timeout)
    stored = stored_as(queue, name)
    changes = await _with_stored_target(client, guard, queue, changes)
    preview = await check_losses(client, guard, losses.alter_queue(stored, changes))
    info = None if guard.dry_run else await client.queues._alter(stored, changes, expected, Deadline(guard.timeout))
    return Result(AlteredQueue(stored, info), preview)


async def _with_stored_target(
    client: Client, guard: Guard, queue: QueueActivity | None, settings: QueueChanges
) -> QueueChanges:
    """`dead_letters` may name an AMQP queue of the same virtual host. An unknown name stays, and gets created."""
    target = settings.get("dead_letters")
    if not (target and isinstance(target, str)):
        return settings
    found = await client.activity.queues(target, vhost=queue.vhost if queue else "/", timeout=guard.timeout)
    return settings | {"dead_letters": stored_as(next(iter(found), None), target)}


async def resume_queue(
    client: Client, guard: Guard, name: str, vhost: str | None, key_hash: int | None = None
) -> Result[int]:
    """End the pauses that workers have asked for, or that of one `QueuePause.key_hash`. The value counts them.

    It has no dry run.
    """
    assert not guard.dry_run
    deadline = Deadline(guard.timeout)
    stored = stored_as(await find_queue(client.activity, name, vhost, guard.timeout), name)
    with needing("alter-configs"):
        found = await RemoteQueue.find(client._cluster, stored, deadline)
        ended = await found.resume(key_hash, deadline)
    policy = found.queue.policy
    if policy.HasField("max_running") and not policy.max_running:
        warning = f"queue {name!r} still delivers nothing, because its max_running is 0; alter that to go on"
        return Result(ended, warnings=[warning])
    return Result(ended)


async def delete_queue(
    client: Client, guard: Guard, name: str, vhost: str | None, *, if_exists: bool = False
) -> Result[bool]:
    """Delete a queue of any kind, with its messages. The value says whether it existed."""
    deadline = Deadline(guard.timeout)
    try:
        queue = await find_queue(client.activity, name, vhost, guard.timeout)
        workers = queue.consumers if queue else 0
        running = [f"It is in use by {counted(workers, 'running worker')}."] if workers else []
        if queue is None or is_work_queue(queue):
            with needing("delete"):  # with its id, a confirmation covers no later queue of this name
                (stored,) = await list_queues(client._cluster, require_queue_name(stored_as(queue, name)), deadline)
            call = losses.delete_queue(stored.name, stored.queue_id)
            preview = await check_losses(client, guard, call, consequences=running)
            if not guard.dry_run:
                await client.queues.delete(stored.name, timeout=guard.timeout)
        else:
            call = losses.delete_amqp_queue(queue.vhost, queue.name)
            preview = await check_losses(client, guard, call, consequences=running)
            if not guard.dry_run:
                await client.amqp.delete_queue(queue.name, vhost=queue.vhost, timeout=guard.timeout)
    except UnknownQueue:
        if not if_exists:
            raise
        return Result(False)
    return Result(True, preview)
