"""Imports into a cluster, and exports from it, with the client's permissions. `timeout` is for each request."""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from functools import partial
from itertools import groupby
from math import inf

from quorumlog.aio.client import Client
from quorumlog.common.amqp.grants import RIGHTS, to_wire
from quorumlog.errors import AmqpRefused, InvalidRequest, LimitExceeded, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.backup.remote import for_each
from quorumlog.tools.definitions import export
from quorumlog.tools.definitions.document import SECURITY_LISTS, Entry, Json
from quorumlog.tools.definitions.limits import add_limits, read_limits, store_limit
from quorumlog.tools.definitions.plan import KINDS, Omission, Plan, Present
from quorumlog.tools.definitions.planner import make_plan
from quorumlog.util.threads import in_thread


async def export_definitions(client: Client, vhost: str | None, timeout: float) -> Json:
    """Export one virtual host or the cluster. The latter includes password hashes, so it needs an administrator."""
    topology = await client.amqp.describe(timeout=timeout)
    limits = await read_limits(client, timeout)
    if vhost is None:
        security = await client.acls.export_state(timeout=timeout)
        return add_limits(await in_thread(partial(export.of_cluster, topology, security)), limits)
    if vhost not in topology.vhosts:
        raise InvalidRequest(f"virtual host {vhost!r} does not exist", hint="list them: quorumlog amqp vhosts")
    return add_limits(export.of_vhost(topology, vhost), limits)


async def plan_import(client: Client, document: Entry, vhost: str | None, timeout: float) -> Plan:
    """Plan an import without changing anything. Raises DefinitionsInvalid."""
    has_users = vhost is None and any(map(document.fields.get, SECURITY_LISTS))
    security = await client.acls.export_state(timeout=timeout) if has_users else pb.SecuritySettings()
    topics = frozenset(one.name for one in await client.topics.list(timeout=timeout))
    queues = frozenset(one.name for one in await client.queues.list(timeout=timeout))
    topology = await client.amqp.describe(timeout=timeout)
    stored = {one.stored_as for one in topology.queues} | {one.stored_as for one in topology.exchanges}
    present = Present(topology, security, (topics | queues) - stored, queues - stored)
    plan = await in_thread(partial(make_plan, document, present, vhost))
    if plan.imported["limits"] or plan.existing["limits"]:  # most files have none, and reading them needs a permission
        present = replace(present, limits=await read_limits(client, timeout))
        plan = await in_thread(partial(make_plan, document, present, vhost))
    return plan


def _priority(step: tuple[Entry, Json]) -> int:
    return int(step[1].get("priority", 0))


async def grant_to_administrator(client: Client, vhosts: Collection[str], timeout: float) -> None:
    """Let a caller with the tag administrator do everything in virtual hosts, as RabbitMQ does for their creator."""
    me, everything = await client.acls._who_am_i(timeout), dict.fromkeys(RIGHTS, ".*")
    if vhosts and "administrator" in me.tags.tags:
        grants = to_wire(pb.VhostPermission(user=me.principal, vhost=vhost, **everything) for vhost in vhosts)
        await client.acls._alter(pb.AlterSecurityRequest(set_grants=grants), timeout)


async def carry_out(client: Client, plan: Plan, timeout: float, show: Callable[[str], None] = lambda _: None) -> None:
    """Make the changes, and add the cluster's refusals to the plan. After an error, a new import does the rest."""
    plan.check_enforced()
    amqp = client.amqp
    calls: dict[str, Callable[..., Awaitable[object]]] = {
        "vhosts": amqp.create_vhost,
        "policies": amqp.set_policy,
        "exchanges": amqp.declare_exchange,
        "queues": amqp.declare_queue,
        "bindings": amqp.bind,
    }

    refused_priorities: dict[str, int] = {}  # of each virtual host's highest refused policy

    async def take(kind: str, step: tuple[Entry, Json]) -> None:
        entry, arguments = step
        show(f"importing {entry.place}")
        if kind == "policies" and refused_priorities.get(arguments["vhost"], -inf) > _priority(step):
            plan.imported[kind] -= 1
            plan.refused.append(Omission.of(entry, "it would apply in the place of a refused policy"))
            return
        try:
            await calls[kind](**arguments, timeout=timeout)
        except (AmqpRefused, LimitExceeded) as error:
            plan.imported[kind] -= 1
            plan.refused.append(Omission.of(entry, error.message))
            if kind == "policies":
                refused_priorities.setdefault(arguments["vhost"], _priority(step))

    known = set((await amqp.describe(timeout=timeout)).vhosts) if plan.steps["vhosts"] else None
    for kind in KINDS:
        # Policies go from the highest priority down. Otherwise the limits of a low one would apply for a while.
        for _, steps in groupby(sorted(plan.steps[kind], key=_priority, reverse=True), _priority):
            await for_each(list(steps), partial(take, kind))
        if kind == "vhosts" and known is not None:
            wanted = {arguments["name"] for _, arguments in plan.steps[kind]} - known
            created = wanted.intersection((await amqp.describe(timeout=timeout)).vhosts)
            await grant_to_administrator(client, created, timeout)
    for owner, (entry, maximum) in plan.limits.items():  # after the queues, because a file may exceed its own limit
        try:
            await store_limit(client, owner, maximum, timeout)
        except QuorumlogError as error:
            if error.code not in ("NOT_AUTHORIZED", "LIMIT_EXCEEDED", "INVALID_REQUEST"):
                raise
            plan.imported["limits"] -= 1
            plan.leave_out(entry, f"its limit: {error.message}")
    if plan.security.ByteSize():  # last, since a deny may apply to the importing user
        await client.acls.import_state(plan.security, timeout=timeout)
