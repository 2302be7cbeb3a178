"""AMQP's exchanges, policies and virtual hosts."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from quorumlog.aio.client import Client
from quorumlog.aio.managing import losses
from quorumlog.aio.managing.amqp import AmqpPolicy, AmqpQueue
from quorumlog.common.amqp.arguments import STREAM
from quorumlog.errors import AmqpRefused, LimitExceeded
from quorumlog.tools.definitions.plan import Plan
from quorumlog.tools.operations.action import Guard, Result, check_losses
from quorumlog.tools.operations.policy_remarks import policy_remarks
from quorumlog.tools.operations.previews import Preview


@dataclass(frozen=True, slots=True)
class PolicySet:
    """What a policy has come to. A dry run leaves it all empty."""

    created: bool = False
    queues: Sequence[str] = ()
    """Those to which it applies now, as are the `exchanges`."""
    exchanges: Sequence[str] = ()


async def set_policy(
    client: Client,
    guard: Guard,
    policy: AmqpPolicy,
    *,
    replaces: AmqpPolicy | None = None,
    matched: Collection[AmqpQueue] | None = None,
) -> Result[PolicySet]:
    """Add or replace a policy.

    Args:
        replaces: the policy as it was read, perhaps under another name. The node refuses if it has changed since.
        matched: the queues that the pattern matches, for exact warnings. Only the server's extra can match patterns.
    """
    call = losses.set_policy(
        policy.name,
        policy.pattern,
        policy.definition,
        apply_to=policy.apply_to,
        priority=policy.priority,
        vhost=policy.vhost,
    )
    if replaces is not None and replaces.name != policy.name:
        call.change_amqp.replaces.name = replaces.name
    preview = await check_losses(client, guard, call)
    warnings = list(policy_remarks(policy.apply_to, policy.definition, matched))
    if guard.dry_run:
        return Result(PolicySet(), preview, warnings)
    created = await client.amqp.set_policy(
        policy.name,
        policy.pattern,
        policy.definition,
        apply_to=policy.apply_to,
        priority=policy.priority,
        vhost=policy.vhost,
        replaces=replaces,
        timeout=guard.timeout,
    )
    topology = await client.amqp.describe(timeout=guard.timeout)
    key = policy.vhost, policy.name
    queues = [queue for queue in topology.queues if (queue.vhost, queue.policy) == key]
    exchanges = [exchange.name for exchange in topology.exchanges if (exchange.vhost, exchange.policy) == key]
    streams = [queue.name for queue in queues if queue.type == STREAM]
    if streams and policy.apply_to != "streams" and "max-age" not in policy.definition:  # perhaps meant only for queues
        warnings.append(
            f"this policy also applies to streams, such as {streams[0]!r}, and can change their retention; "
            "to leave them out, apply it to classic_queues or quorum_queues"
        )
    return Result(PolicySet(created, [queue.name for queue in queues], exchanges), preview, warnings)


async def delete_exchange(client: Client, guard: Guard, vhost: str, name: str) -> Result[bool]:
    """Delete an exchange with its bindings. The value says whether it existed."""
    preview = await check_losses(client, guard, losses.delete_exchange(vhost, name))
    if guard.dry_run:
        exchanges = (await client.amqp.describe(timeout=guard.timeout)).exchanges
        return Result(any((exchange.vhost, exchange.name) == (vhost, name) for exchange in exchanges), preview)
    return Result(await client.amqp.delete_exchange(name, vhost=vhost, timeout=guard.timeout), preview)


async def delete_policy(client: Client, guard: Guard, vhost: str, name: str) -> Result[bool]:
    """Delete a policy. The value says whether it existed."""
    preview = await check_losses(client, guard, losses.delete_policy(vhost, name))
    if guard.dry_run:
        policies = (await client.amqp.describe(timeout=guard.timeout)).policies
        return Result(any((policy.vhost, policy.name) == (vhost, name) for policy in policies), preview)
    return Result(await client.amqp.delete_policy(name, vhost=vhost, timeout=guard.timeout), preview)


async def delete_vhost(client: Client, guard: Guard, name: str) -> Result[bool]:
    """Delete a virtual host that has no queues. The value says whether it existed."""
    preview = await check_losses(client, guard, losses.delete_vhost(name))
    existed = name in (await client.amqp.describe(timeout=guard.timeout)).vhosts
    if not guard.dry_run:
        await client.amqp.delete_vhost(name, timeout=guard.timeout)
    return Result(existed, preview)


async def preview_imported_policies(client: Client, guard: Guard, plan: Plan) -> Preview:
    """An imported policy applies to the queues that exist, and may lower their limits."""
    rows = []
    if plan.steps["policies"]:
        in_use = {queue.vhost for queue in (await client.amqp.describe(timeout=guard.timeout)).queues}
        for _, policy in plan.steps["policies"]:
            if policy["vhost"] in in_use:
                with suppress(AmqpRefused, LimitExceeded):  # the import reports it as refused
                    rows += await losses.ask_losses(client._cluster, losses.set_policy(**policy), guard.timeout)
    return Preview(losses.Call(), rows)
