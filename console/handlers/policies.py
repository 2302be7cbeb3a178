"""Sets, edits, renames and deletes AMQP policies, and tells what they apply to."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from quorumlog.aio.managing.amqp import AmqpPolicy, AmqpQueue, AmqpTopology
from quorumlog.common.amqp.arguments import APPLY_TO, check_policy_definition, is_policy_for
from quorumlog.common.text import first_few
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import OFFSET_MAX, Arguments, Json, whole_number
from quorumlog.console.errors import invalid, not_found
from quorumlog.console.handlers.amqp import plain
from quorumlog.console.handlers.editing import Edit
from quorumlog.console.handlers.operating import deletion_json, guard_of, preview_json, warnings_json, with_losses
from quorumlog.node.util.patterns import matcher
from quorumlog.tools.operations import amqp as operations
from quorumlog.tools.operations.action import Result
from quorumlog.tools.operations.policy_remarks import policy_kind, policy_remarks

_FIELDS: Final = ("name", "pattern", "apply_to", "priority", "definition")
PARAMETERS: Final = " ".join(("vhost", *_FIELDS, "replaces", "expected", "dry_run", "confirm"))


async def page(account: Account, arguments: Arguments) -> Json:
    """Return the policies, each with the number of its queues and exchanges, and with what has no effect."""
    topology = await account.client.amqp.describe(timeout=TIMEOUT)
    uses = Counter((one.vhost, one.policy) for one in topology.queues)
    uses.update((one.vhost, one.policy) for one in topology.exchanges)
    rows = (
        plain(one) | {"found": one}
        for one in topology.policies
        if arguments.vhost() in (None, one.vhost) and arguments.text("policy", "") in ("", one.name)
    )
    shown = arguments.page(rows, "name", "pattern", "vhost")
    for row in shown["items"]:
        policy = row.pop("found")
        row["used_by"] = uses[policy.vhost, policy.name]
        row["remarks"] = list(policy_remarks(policy.apply_to, policy.definition, _matched(topology, policy)))
    return {"policies": shown, "vhosts": topology.vhosts}


async def put(account: Account, arguments: Arguments) -> Json:
    """Create or replace a policy. With `replaces`, change the given fields of that one, its name too."""
    guard = guard_of(arguments)
    vhost = arguments.text("vhost", "/")
    is_edit = arguments.has("replaces")
    old_name = arguments.text("replaces" if is_edit else "name")
    topology = AmqpTopology([], [], [], [])

    async def read() -> AmqpPolicy | None:
        nonlocal topology
        topology = await account.client.amqp.describe(timeout=TIMEOUT)
        found = {one.name: one for one in topology.policies if one.vhost == vhost}
        if is_edit and old_name not in found:
            raise not_found(f"there is no policy {old_name!r}", "it may have been renamed or deleted")
        if (name := arguments.text("name", old_name)) != old_name and name in found:
            raise invalid(f"there is a policy {name!r} already", "delete it, or choose another name")
        return found.get(old_name)

    async def set_policy(old: AmqpPolicy | None, new: AmqpPolicy) -> Result[operations.PolicySet]:
        matched = _matched(topology, new)
        return await operations.set_policy(account.client, guard, new, replaces=old, is_edit=is_edit, matched=matched)

    async def write(old: AmqpPolicy | None) -> Json:
        result = await set_policy(old, _wanted(arguments, vhost, old if is_edit else None))
        return {"created": result.value.created and not is_edit} | warnings_json(result)

    fields = [name for name in _FIELDS if name in arguments.given or not is_edit]
    edit = Edit(arguments, f"policy {old_name!r}", fields, read, lambda old: plain(old) if old else {})
    if not guard.dry_run:
        return await edit.apply(write)
    old = await edit.current()
    new = _wanted(arguments, vhost, old if is_edit else None)
    check_policy_definition(new.definition)
    result = await set_policy(old, new)
    plan = {
        "name": new.name,
        "effects": [*_reach(topology, new, old_name), *result.warnings],
        "confirmed": edit.confirmed(old),
    }
    return with_losses(plan, preview_json(guard, result))


def _wanted(arguments: Arguments, vhost: str, old: AmqpPolicy | None) -> AmqpPolicy:
    """The policy that the arguments describe. What they leave out stays as in `old`."""
    if old is not None:
        kept = {name: getattr(old, name) for name in _FIELDS}
        arguments = Arguments(kept | dict(arguments.given), PARAMETERS)
    priority = str(arguments.given.get("priority") or 0).strip()
    magnitude = whole_number("priority", priority.removeprefix("-"), 0, OFFSET_MAX)
    return AmqpPolicy(
        vhost=vhost,
        name=arguments.text("name"),
        pattern=arguments.text("pattern", "" if old and not old.pattern else None),
        apply_to=arguments.choice("apply_to", APPLY_TO),
        priority=-magnitude if priority.startswith("-") else magnitude,
        definition=arguments.mapping("definition"),
    )


def _matched(topology: AmqpTopology, policy: AmqpPolicy) -> list[AmqpQueue]:
    matches = matcher(policy.pattern)
    return [one for one in topology.queues if one.vhost == policy.vhost and matches(one.name)]


def _reach(topology: AmqpTopology, policy: AmqpPolicy, old_name: str) -> Iterator[str]:
    """Say which queues and exchanges would get a policy, and which keep another one."""
    others = [one for one in topology.policies if one.vhost == policy.vhost and one.name != old_name]
    ranked = sorted([policy, *others], key=lambda one: (-one.priority, one.name))
    targets = [(one.name, policy_kind(one)) for one in _matched(topology, policy)]
    targets += [(one.name, "exchanges") for one in topology.exchanges if one.vhost == policy.vhost and one.name]
    by_winner = defaultdict[str, list[str]](list)
    for name, kind in targets:
        if _fits(policy, name, kind):
            by_winner[next(one for one in ranked if _fits(one, name, kind)).name].append(name)
    own = by_winner.pop(policy.name, [])
    yield f"It applies to {first_few(own)}." if own else "It applies to no queue or exchange that exists now."
    for winner, names in by_winner.items():
        yield f"It has no effect on {first_few(names)}, because the policy {winner} takes precedence."


def _fits(policy: AmqpPolicy, name: str, kind: str) -> bool:
    return is_policy_for(kind, policy.apply_to, policy.definition) and bool(matcher(policy.pattern)(name))


async def delete(account: Account, arguments: Arguments) -> Json:
    """Delete a policy."""
    guard = guard_of(arguments)
    result = await operations.delete_policy(account.client, guard, arguments.text("vhost", "/"), arguments.text("name"))
    return deletion_json(guard, result)
