"""RabbitMQ's limits of virtual hosts and users, as team limits. It has two for each, and quorumlog enforces one."""

from contextlib import suppress
from typing import Final

from quorumlog.aio.client import Client
from quorumlog.aio.managing.quotas import alter_quotas
from quorumlog.errors import NotAuthorized
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.quotas import CONNECTIONS, QUEUES, UNLIMITED
from quorumlog.tools.definitions.document import Entry, Json
from quorumlog.tools.definitions.plan import LimitOwner, Plan

COMPONENT: Final = "vhost-limits"
_COUNTED: Final = {"vhost": QUEUES, "user": CONNECTIONS}


def limit_name(scope: str) -> str:
    """RabbitMQ's name for the limit that quorumlog enforces."""
    return f"max-{_COUNTED[scope]}"


async def read_limits(client: Client, timeout: float) -> dict[LimitOwner, int]:
    """Empty if the caller may not see limits."""
    with suppress(NotAuthorized):
        teams = await client.limits.teams(timeout=timeout)
        return {(one.scope, one.team): one.maximum for one in teams if _COUNTED.get(one.scope) == one.name}
    return {}


async def store_limit(client: Client, owner: LimitOwner, maximum: int, timeout: float) -> None:
    """0 removes the limit."""
    scope, name = owner
    team = pb.TeamLimits(scope=scope, name=name, limits={_COUNTED[scope]: maximum})
    await alter_quotas(client.limits._cluster, pb.QuotaSettings(teams=[team]), timeout)


def limits_json(limits: dict[LimitOwner, int], scope: str) -> dict[str, Json]:
    """In RabbitMQ's form, by virtual host or user."""
    return {name: {limit_name(scope): maximum} for (kind, name), maximum in limits.items() if kind == scope}


def add_limits(document: Json, limits: dict[LimitOwner, int]) -> Json:
    """Complete the export of a cluster, or of one virtual host."""
    of_users, of_vhosts = limits_json(limits, "user"), limits_json(limits, "vhost")
    for user in document.get("users", ()):
        user["limits"] = of_users.get(user["name"], {})
    only = document.get("original_vhost_name")
    for vhost in [only] if only else [one["name"] for one in document["vhosts"]]:
        if vhost in of_vhosts:
            parameter = {"component": COMPONENT, "name": "limits", "value": of_vhosts[vhost]}
            document["parameters"].append(parameter if only else parameter | {"vhost": vhost})
    return document


def plan_limits(plan: Plan, entry: Entry, owner: LimitOwner, given: object) -> None:
    """Take the limit that quorumlog enforces, and report the others. A negative value means that there is none."""
    if not isinstance(given := given or {}, dict):
        plan.leave_out(entry, "its limits are not an object; see quorumlog limit")
        return
    for name, value in given.items():
        is_number = type(value) is int and value < UNLIMITED
        if name == limit_name(owner[0]) and is_number and value:
            plan.limits[owner] = entry, max(value, 0)
        elif not (is_number and value < 0):
            plan.leave_out(entry, f"the limit {name!r:.40} of {value!r:.40} is not supported; see quorumlog limit")
