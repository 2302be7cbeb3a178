"""Quotas and limits."""

from collections.abc import Collection, Mapping
from typing import Any

from quorumlog.aio.client import Client
from quorumlog.aio.managing.quotas import Amount, Quota
from quorumlog.core.refusals import needing
from quorumlog.tools.operations.action import Guard, Result, check_shown
from quorumlog.tools.operations.unknown_names import limit_remarks


async def set_quota(client: Client, guard: Guard, user: str | None, rates: Mapping[str, Amount]) -> Result[None]:
    """Set some rates of a user, or with None of the default quota."""
    if not guard.dry_run:
        await client.quotas.set(user, timeout=guard.timeout, **rates)
    return Result(None, warnings=await limit_remarks(client, guard.timeout, user=user))


async def delete_quota(
    client: Client, guard: Guard, user: str | None, rates: Collection[str] = ()
) -> Result[Quota | None]:
    """Remove these rates of a user, or all. The value is the quota until then, if there was one."""
    with needing("alter"):
        quotas = await client.quotas.list(timeout=guard.timeout)
    present = next((quota for quota in quotas if quota.user == user), None)
    preview = check_shown(guard, present)
    if not guard.dry_run:
        await client.quotas.delete(user, *rates, timeout=guard.timeout)
    return Result(present, preview, warnings=[] if present else ["there is no such quota, so nothing is removed"])


async def set_limits(
    client: Client, guard: Guard, team: Mapping[str, str], limits: Mapping[str, Amount]
) -> Result[None]:
    """Set limits. `team` has a `prefix`, `vhost` or `user`, or is empty for the cluster."""
    if not guard.dry_run:
        settings: dict[str, Any] = {**team, **limits}
        await client.limits.set(timeout=guard.timeout, **settings)
    return Result(
        None, warnings=await limit_remarks(client, guard.timeout, user=team.get("user"), vhost=team.get("vhost"))
    )
