"""Deletes old results. A failed task's result holds its arguments, so it stays while the task could run again."""

from django.db.models import Q
from django.tasks import TaskResultStatus as Status
from quorumlog import aio
from quorumlog.aio.cluster import Deadline
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.django.backend import Backend
from quorumlog.django.lost import LOST_CODE
from quorumlog.errors import QuorumlogError
from quorumlog.sync import Client

_PRUNED_AT_ONCE = 500
_CLUSTER_SECONDS = 10.0


def prune_results(client: Client, backend: Backend) -> int:
    """Delete a batch of the results that are older than `keep_results`, and return their number."""
    if deleted := _delete(backend, Q(status=Status.SUCCESSFUL)):
        return deleted
    queue_names = backend.expired_results.filter(status=Status.FAILED).values_list("queue_name", flat=True).distinct()
    drained = [name for name in queue_names if not _may_run_again(client, backend, name)]
    # A task whose job was lost has no dead letter, and `quorumlog_resend` needs only its result.
    return _delete(backend, Q(status=Status.FAILED, queue_name__in=drained) & ~Q(errors__contains=f"{LOST_CODE}:"))


def _delete(backend: Backend, condition: Q) -> int:
    chosen = backend.expired_results.filter(condition)
    return int(chosen.filter(id__in=list(chosen.values_list("id", flat=True)[:_PRUNED_AT_ONCE])).delete()[0])


def _may_run_again(client: Client, backend: Backend, queue_name: str) -> bool:
    try:
        return client._session.call(_may_have_letters(client._client, backend.queue_of(queue_name)))
    except QuorumlogError:  # such as a queue that is still to be restored
        return True


async def _may_have_letters(client: aio.Client, name: str) -> bool:
    """Whether the queue has dead letters, or jobs, each of which may be a redriven one."""
    deadline = Deadline(_CLUSTER_SECONDS)
    queue = await RemoteQueue.find(client._cluster, name, deadline)
    if not queue.queue.policy.dead_letters:
        return False
    dead = await RemoteQueue.find(client._cluster, queue.queue.policy.dead_letters, deadline)
    # A letter reaches the next queue before it leaves the last, so this order finds one that moves either way.
    for holder in dead, queue, dead:
        if any(one.ready or one.leased or one.delayed or one.dying for one in await holder.stats(deadline)):
            return True
    return False
