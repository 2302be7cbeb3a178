"""AMQP's exchanges, policies and virtual hosts."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from math import inf
from typing import Final

from quorumlog.aio.client import Client
from quorumlog.aio.managing import losses
from quorumlog.aio.managing.amqp import AmqpBinding, AmqpPolicy, AmqpQueue
from quorumlog.aio.managing.security import describe_security
from quorumlog.common.amqp.arguments import STREAM
from quorumlog.common.amqp.grants import by_key
from quorumlog.common.text import first_few
from quorumlog.errors import AmqpRefused, Fatal, LimitExceeded, NotAuthorized
from quorumlog.tools.definitions.plan import Plan
from quorumlog.tools.operations.action import Guard, Result, check_losses, check_shown
from quorumlog.tools.operations.policy_remarks import policy_remarks
from quorumlog.tools.operations.previews import Loss, Preview

_NO_PREVIEW_IN_0_8: Final = "have a preview"
"""Its refusal has no code of its own."""
_REMOVED_AT_ONCE: Final = (Loss.JOBS, Loss.RECORDS, Loss.UNREAD, Loss.UNARCHIVED)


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
    is_edit: bool = False,
    matched: Collection[AmqpQueue] | None = None,
) -> Result[PolicySet]:
    """Add or replace a policy.

    Args:
        replaces: the policy as it was read, perhaps under another name. The node refuses if it has changed since.
        is_edit: whether the user has chosen to change `replaces`. Otherwise the preview lists it as lost.
        matched: the queues that the pattern matches, for exact warnings. Only the server's extra can match patterns.
    """
    call = losses.set_policy(policy)
    if replaces is not None and is_edit:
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
    is_replaced = any(row.owner == Loss.POLICY for row in preview.losses)
    notes = [f"this has replaced the earlier policy {policy.name!r}"] if is_replaced else []
    return Result(PolicySet(created, [queue.name for queue in queues], exchanges), preview, warnings, notes)


async def delete_exchange(client: Client, guard: Guard, vhost: str, name: str) -> Result[bool]:
    """Delete an exchange with its bindings. The value says whether it existed."""
    preview = await check_losses(client, guard, losses.delete_exchange(vhost, name))
    if guard.dry_run:
        exchanges = (await client.amqp.describe(timeout=guard.timeout)).exchanges
        return Result(any((exchange.vhost, exchange.name) == (vhost, name) for exchange in exchanges), preview)
    return Result(await client.amqp.delete_exchange(name, vhost=vhost, timeout=guard.timeout), preview)


async def unbind(client: Client, guard: Guard, binding: AmqpBinding) -> Result[bool]:
    """Remove a binding. The value says whether it existed."""
    call = losses.unbind(binding)
    try:
        preview = await check_losses(client, guard, call)
    except AmqpRefused as refusal:  # until 0.10
        if _NO_PREVIEW_IN_0_8 not in refusal.message:
            raise
        reason = "a node of 0.8 has answered, which does not tell whether an auto-delete exchange or a route goes too"
        preview = check_shown(guard, rows=[Loss(kind=Loss.UNKNOWN, reason=reason)])
    if guard.dry_run:
        return Result(bool(preview.losses), preview)
    return Result(await client.amqp.unbind(**asdict(binding), timeout=guard.timeout), preview)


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
    with suppress(NotAuthorized):
        grants = by_key((await describe_security(client._cluster, guard.timeout)).grants)
        if users := sorted({key.user for key in grants if key.vhost == name}):
            text = f"RabbitMQ's permissions in it go too: those of {first_few(users)}."
            preview = replace(preview, consequences=[text])
    if not guard.dry_run:
        await client.amqp.delete_vhost(name, timeout=guard.timeout)
    return Result(existed, preview)


async def preview_imported_policies(client: Client, guard: Guard, plan: Plan) -> Preview:
    """Imported policies apply to the queues and exchanges that exist, and replace those of the same names."""
    policies = [AmqpPolicy(**arguments) for _, arguments in plan.steps["policies"]]
    policies.sort(key=lambda policy: policy.priority, reverse=True)  # the order of the import
    rows = []
    if policies:
        topology = await client.amqp.describe(timeout=guard.timeout)
        for vhost in topology.vhosts:
            existing = {policy.name for policy in topology.policies if policy.vhost == vhost}
            rows += await _imported_into(client, guard, [one for one in policies if one.vhost == vhost], existing)
    return Preview(losses.Call(), rows)


async def _imported_into(
    client: Client, guard: Guard, policies: Sequence[AmqpPolicy], existing: Collection[str]
) -> list[Loss]:
    """What setting these policies of one virtual host, in this order, comes to. `existing` are its policies' names."""
    ask = partial(losses.ask_losses, client._cluster, timeout=guard.timeout)
    accepted: list[AmqpPolicy] = []
    separately = []
    lowest_priority = -inf
    for policy in policies:
        if policy.priority < lowest_priority:
            break
        try:
            separately += await ask(losses.set_policy(policy))
            accepted.append(policy)
        except AmqpRefused, LimitExceeded:  # the import reports it as refused, and leaves out all lower ones
            lowest_priority = policy.priority
    if len(accepted) < 2:
        return separately
    try:
        rows = await ask(losses.set_policies(accepted))
    except AmqpRefused, LimitExceeded:  # together they are too many, so the import will stop somewhere
        return separately
    except Fatal as error:  # until 0.10: older nodes preview one policy at a time
        if error.code != "UNSUPPORTED_VERSION":
            raise
        return separately
    # A replaced policy may leave a queue to a lower one, whose limits apply until the import has replaced that too.
    for count, policy in enumerate(accepted[:-1], 1):
        if policy.name in existing:
            listed = {(row.kind, row.name): row for row in rows}
            for row in await ask(losses.set_policies(accepted[:count])):
                if row.kind not in _REMOVED_AT_ONCE or not row.count:
                    continue
                if (known := listed.get((row.kind, row.name))) is None:
                    rows.append(row)
                elif row.count > known.count:
                    known.CopyFrom(row)
    return rows
