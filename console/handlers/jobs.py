"""Finds and cancels the jobs of a queue with `remember`. The id is a parameter, since a path cannot hold every id."""

from quorumlog.console.accounts import Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.handlers.operating import guard_of, preview_json, warnings_json
from quorumlog.errors import InvalidRequest, NotAuthorized, Retriable
from quorumlog.tools.notation.records import job_fields
from quorumlog.tools.operations.jobs import UnknownJob, cancel_job, find_job


async def describe(account: Account, arguments: Arguments, queue: str) -> Json:
    """Return a job's status."""
    job_id = arguments.text("id")
    result = await find_job(account.client, guard_of(arguments), queue, job_id)
    return job_fields(queue, job_id, result.value)


async def cancel(account: Account, arguments: Arguments, queue: str) -> Json:
    """Cancel a job, and return its status."""
    job_id = arguments.text("id")
    guard = guard_of(arguments)
    result = await cancel_job(account.client, guard, queue, job_id)
    if result.failure is not None:
        raise result.failure
    return job_fields(queue, job_id, result.value) | preview_json(guard, result) | warnings_json(result)


async def tab(account: Account, arguments: Arguments, queue: str) -> Json:
    """Return the job that a queue's page asks for, or why it cannot be shown. The rest of the page stays."""
    if not arguments.has("id"):
        return {"job": None, "job_problem": None}
    try:
        result = await find_job(account.client, guard_of(arguments), queue, arguments.text("id"))
    except (UnknownJob, InvalidRequest, NotAuthorized, Retriable) as error:
        return {"job": None, "job_problem": str(error)}
    return {"job": result.value, "job_problem": None}
