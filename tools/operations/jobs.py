"""Finds and cancels the jobs of a queue with `remember`."""

from quorumlog.aio.client import Client
from quorumlog.aio.jobs import JobStatus
from quorumlog.errors import Fatal, Outcome
from quorumlog.tools.operations.action import Guard, Result


class UnknownJob(Fatal):
    """The queue does not know the id."""

    def __init__(self, queue: str, job_id: str) -> None:
        super().__init__(
            f"queue {queue} knows no job {job_id!r}",
            hint="check the id; the job may not be sent yet, or be purged, or have ended too long ago",
            code="UNKNOWN_JOB",
            outcome=Outcome.NOT_APPENDED,
        )


class JobEnded(Fatal):
    """A job was done or dead before it could be cancelled."""

    def __init__(self, job_id: str, status: JobStatus) -> None:
        super().__init__(
            f"it is too late to cancel job {job_id!r}: it is {status.state}",
            hint="a job can be cancelled only until it ends",
            code="ALREADY_RESOLVED",
            outcome=Outcome.NOT_APPENDED,
        )


async def find_job(client: Client, guard: Guard, queue: str, job_id: str) -> Result[JobStatus]:
    """Return a job's status. Raises UnknownJob."""
    if (status := await client.jobs.get(queue, job_id, timeout=guard.timeout)) is None:
        raise UnknownJob(queue, job_id)
    return Result(status)


async def cancel_job(client: Client, guard: Guard, queue: str, job_id: str) -> Result[JobStatus]:
    """Cancel a job, and return its status. The failure is JobEnded if that came too late. Raises UnknownJob."""
    status = (await find_job(client, guard, queue, job_id)).value
    if status.state == "cancelled":
        return Result(status, warnings=["the job was cancelled already, so nothing is changed"])
    if not guard.dry_run:
        if (after := await client.jobs.cancel(queue, job_id, timeout=guard.timeout)) is None:
            raise UnknownJob(queue, job_id)
        status = after
    if status.state in ("done", "dead"):
        return Result(status, failure=JobEnded(job_id, status))
    if status.state in ("running", "cancelling"):
        return Result(status, notes=["a running job stops only if its handler listens; if it finishes, it is done"])
    return Result(status)
