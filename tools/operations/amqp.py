"""AMQP's exchanges, policies and virtual hosts."""

from contextlib import suppress

from quorumlog.aio.client import Client
from quorumlog.aio.managing import losses
from quorumlog.errors import AmqpRefused, LimitExceeded
from quorumlog.tools.definitions.plan import Plan
from quorumlog.tools.operations.action import Guard, Result, check_losses
from quorumlog.tools.operations.previews import Preview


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


async def delete_vhost(client: Client, guard: Guard, name: str) -> Result[None]:
    """Delete a virtual host that has no queues."""
    preview = await check_losses(client, guard, losses.delete_vhost(name))
    if not guard.dry_run:
        await client.amqp.delete_vhost(name, timeout=guard.timeout)
    return Result(None, preview)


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
